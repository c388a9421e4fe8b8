package holdfast.client;

import java.util.concurrent.CompletableFuture;

/** The hold under which the work of a {@link Once} runs. */
public final class Attempt extends Held {
  private final String id;
  private final long number;
  private volatile String detail = "";

  Attempt(Hold hold, String id, long number) {
    super(hold);
    this.id = id;
    this.number = number;
  }

  /**
   * The same in each attempt. Pass it to other systems, so that they can recognize a repetition.
   */
  public String id() {
    return id;
  }

  /** Counts the attempts of all callers for this id, from 1. */
  public long number() {
    return number;
  }

  /**
   * Sets the text that is recorded if this attempt fails, instead of the exception's class. {@code
   * holdfast runs} shows its first 256 bytes, and backups keep them.
   */
  public void setDetail(String text) {
    detail = text == null ? "" : text;
  }

  /** An exception's message can have a password, so only the caller gets that. */
  String describe(Throwable failure) {
    return detail.isEmpty() ? failure.getClass().getName() : detail;
  }

  /** Does nothing. The call releases the lock when it has recorded the result. */
  @Override
  public void close() {
    // A release without a result would let successful work run again.
  }

  /** Only returns {@link #released}, for the same reason. */
  @Override
  public CompletableFuture<Void> closeAsync() {
    return released();
  }
}
