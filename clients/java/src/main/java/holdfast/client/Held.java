package holdfast.client;

import holdfast.client.HoldfastException.LockLost;
import java.util.Optional;
import java.util.function.Consumer;

/**
 * One acquisition of a lock, which lasts until {@link #close}. Any thread may use and close it.
 *
 * <p>The work is <em>stopped</em> if the lock is lost, if a leader is asked to step down, or if the
 * client is closed. That interrupts the thread that has acquired the lock, and calls {@link
 * #onLost}. Only a fence keeps work out that ignores this.
 *
 * <p>The end of stopped work clears the interrupt, and throws the reason for the stop. A thread has
 * only one flag, so that also clears an interrupt of your own that has come after the stop's.
 */
public sealed class Held implements AutoCloseable permits Attempt {
  /** Another client's request to release the lock. */
  public record Ask(String by, String reason) {}

  private final Hold hold;
  private final Keys keys;

  Held(Hold hold) {
    this.hold = hold;
    keys = new Keys(hold.core, hold);
  }

  /** The fencing token, and a leader's term. It is higher than that of every earlier holder. */
  public long token() {
    return hold.token();
  }

  /** It is below the limit of a semaphore, and distinct among its holders. */
  public int slot() {
    return (int) hold.grant.integer("slot");
  }

  /** The token of the oldest holder at the grant. All smaller tokens are gone for good. */
  public long floor() {
    return hold.grant.integer("floor");
  }

  /** Whether the work may continue. It reads the clock, so it is accurate even after a pause. */
  public boolean isValid() {
    return hold.isWorking() && hold.reasonToStop() == null;
  }

  /** Throws {@link LockLost} or {@link HoldfastException.Closed} unless {@link #isValid}. */
  public void check() {
    HoldfastException stop = hold.reasonToStop();
    if (stop != null) {
      throw stop;
    } else if (!hold.isWorking()) {
      throw new LockLost("the lock " + hold.name + " is released");
    }
  }

  /**
   * Runs the callback once, on a thread of its own, if the work is or has been stopped. Use it for
   * what an interrupt does not end, such as a JDBC statement or a read from a socket.
   */
  public void onLost(Callback callback) {
    hold.onStop(
        () -> {
          try {
            callback.run();
          } catch (Exception failure) {
            hold.core.threads.warn("callback", "onLost of " + hold.name + " has thrown " + failure);
          }
        });
  }

  /** Runs the callback once, on a thread of its own, when another client asks for the lock. */
  public void onAsked(Consumer<? super Ask> callback) {
    hold.onAsked(callback);
  }

  /** Tells the {@link Options#watchdog} that the work is not stuck. */
  public void progress() {
    hold.lease.progress(hold.core.clock.now());
  }

  /**
   * Lets a stop interrupt no thread. Call this before you pass the hold to another thread, which
   * must then use {@link #onLost} or {@link #check}.
   */
  public void detach() {
    hold.passOn();
  }

  /** Reads a key if the lock is held at that moment, and fails like {@link #put} otherwise. */
  public Optional<String> get(String key) throws InterruptedException {
    return keys.get(key);
  }

  /**
   * Writes a key if the lock is held when the cluster applies the write. Stopped work can still
   * save its state during the grace, once it has cleared its interrupt.
   *
   * @throws LockLost if the hold has ended. Nothing was written.
   * @throws HoldfastException.OutcomeUnknown if the write was sent, but got no response
   * @throws InterruptedException which also leaves the outcome unknown
   */
  public void put(String key, String value) throws InterruptedException {
    keys.put(key, value);
  }

  /** Deletes a key as {@link #put} writes one, and returns whether it existed. */
  public boolean delete(String key) throws InterruptedException {
    return keys.delete(key);
  }

  /** Changes the value that {@link Holdfast#leader} returns. It fails like {@link #put}. */
  public void proclaim(String value) throws InterruptedException {
    keys.proclaim(value);
  }

  /**
   * Releases the lock, and clears the interrupt that a stop has caused. It waits up to the timeout,
   * also if it is interrupted, and the client then completes the release. Later calls do nothing.
   *
   * @throws LockLost if the work was stopped, or {@link HoldfastException.Closed} if the client's
   *     close did that
   */
  @Override
  public void close() {
    HoldfastException stop = hold.endWork();
    if (hold.release() && stop != null) {
      throw stop;
    }
  }

  /** A reaction to a stop, such as {@code statement::cancel}. What it throws is logged. */
  @FunctionalInterface
  public interface Callback {
    /** May run while or after the work returns. */
    void run() throws Exception;
  }
}
