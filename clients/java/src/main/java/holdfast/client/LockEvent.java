package holdfast.client;

import holdfast.client.HoldfastException.Busy;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Optional;
import java.util.OptionalLong;

/**
 * One phase of a request for locks, which {@link Options#onLock the hook} receives. Each phase has
 * an event of its own, with all that is known until then, so a hook needs no state.
 */
public final class LockEvent {
  /** The phases follow each other in this order. */
  public enum Phase {
    /** The request is about to be sent, and the hook may {@link LockEvent#setLabel label} it. */
    REQUESTED,
    /** The wait has ended. The call has not yet returned, and its work has not begun. */
    WAITED,
    /** The work of a granted request has ended, and the release is on its way. */
    HELD
  }

  /** How a wait or a hold has ended. */
  public enum Outcome {
    /** The wait has ended with the lock. Only this is followed by {@link Phase#HELD}. */
    GRANTED,
    /** Others have held the lock for the whole wait, or during the try. */
    BUSY,
    /** The wait was interrupted, its future has ended first, or its shard is no longer wanted. */
    CANCELLED,
    /** The wait has ended with any other error. */
    FAILED,
    /** The lock was held until the end of the work, even if that has thrown. */
    RELEASED,
    /** The lock was lost before the end of the work. */
    LOST
  }

  /** A lock that a request has lacked, and its holder. */
  public record Obstacle(String name, Busy.Holder holder) {}

  /** What a request has from its start. */
  record Start(List<String> names, Holdfast.Kind kind, Instant at) {}

  /** The end of a wait or a hold. The token is 0 without a grant, and the last two may be null. */
  record End(
      Outcome outcome,
      Duration waited,
      Duration held,
      long token,
      HoldfastException error,
      Obstacle obstacle) {}

  private final Phase phase;
  private final Start start;
  private final Optional<End> end;
  private String label;

  LockEvent(Phase phase, Start start, String label, End end) {
    this.phase = phase;
    this.start = start;
    this.label = label;
    this.end = Optional.ofNullable(end);
  }

  public Phase phase() {
    return phase;
  }

  /** The names of the locks, in the order of the request. */
  public List<String> names() {
    return start.names;
  }

  public Holdfast.Kind kind() {
    return start.kind;
  }

  /** At first it is the caller's, and later the one that was sent. It is empty without one. */
  public String label() {
    return label;
  }

  /**
   * Replaces the {@link Lock#label label} of the request. That has an effect only in {@link
   * Phase#REQUESTED}. A label that is not allowed is logged and dropped, like an exception.
   */
  public void setLabel(String label) {
    this.label = label == null ? "" : label;
  }

  /** The wall-clock time of the request, at which a span of its wait begins. */
  public Instant requestedAt() {
    return start.at;
  }

  /** How long the wait has lasted. It is zero in {@link Phase#REQUESTED}. */
  public Duration waited() {
    return end.map(End::waited).orElse(Duration.ZERO);
  }

  /** The time from the grant to the release. It is zero before {@link Phase#HELD}. */
  public Duration held() {
    return end.map(End::held).orElse(Duration.ZERO);
  }

  /** It is empty in {@link Phase#REQUESTED}. */
  public Optional<Outcome> outcome() {
    return end.map(End::outcome);
  }

  /** The fencing token of a request that was granted. */
  public OptionalLong token() {
    long token = end.map(End::token).orElse(0L);
    return token == 0 ? OptionalLong.empty() : OptionalLong.of(token);
  }

  /** The reason for {@link Outcome#BUSY}, {@link Outcome#FAILED} or {@link Outcome#LOST}. */
  public Optional<HoldfastException> error() {
    return end.map(End::error);
  }

  /**
   * What the request has waited for. After a grant, that is the holder that has kept it waiting
   * longest. It is empty if the lock was free, or if the cluster has named no holder.
   */
  public Optional<Obstacle> obstacle() {
    return end.map(End::obstacle);
  }
}
