package holdfast.client;

import java.util.Optional;

/**
 * The base of this library's exceptions. A cancelled call throws {@link InterruptedException}. The
 * constructors are for your tests.
 */
@SuppressWarnings("serial") // No release promises to read the serialized form of another.
public abstract sealed class HoldfastException extends RuntimeException {
  HoldfastException(String message) {
    super(message == null ? null : Text.escaped(message));
  }

  /** Others have held the lock for the whole wait. */
  public static final class Busy extends HoldfastException {
    /** The client that holds a lock, its fencing token, and its request's label or "". */
    public record Holder(String owner, long token, String label) {}

    private final transient Holder holder;

    public Busy(String message) {
      this(message, null);
    }

    public Busy(String message, Holder holder) {
      super(message);
      this.holder = holder;
    }

    /** The first holder, unless the cluster has not named it before the end of the wait. */
    public Optional<Holder> holder() {
      return Optional.ofNullable(holder);
    }
  }

  /**
   * The hold has ended, so its work must stop, or a waiter was removed by force. The cause is what
   * the work has thrown, if anything.
   */
  public static sealed class LockLost extends HoldfastException {
    public LockLost(String message) {
      super(message);
    }
  }

  /** The cluster has refused a fenced call, because its hold has ended. Nothing was written. */
  public static final class StaleToken extends LockLost {
    public StaleToken(String message) {
      super(message);
    }
  }

  /** No member responded in time. A write has had no effect, unless this is the subclass. */
  public static sealed class Unavailable extends HoldfastException {
    public Unavailable(String message) {
      super(message);
    }
  }

  /**
   * A write's time or lock has ended before its answer, so it may have taken effect, or may still
   * do so. It cannot take effect after a later write of this client has.
   */
  public static final class OutcomeUnknown extends Unavailable {
    public OutcomeUnknown(String message) {
      super(message);
    }
  }

  /** The credentials are missing or wrong. */
  public static final class Unauthenticated extends HoldfastException {
    public Unauthenticated(String message) {
      super(message);
    }
  }

  /** The user lacks a permission. The lock NAME needs readwrite on the prefix NAME/. */
  public static final class PermissionDenied extends HoldfastException {
    public PermissionDenied(String message) {
      super(message);
    }
  }

  /**
   * An argument, an option or a variable is wrong, a value is read as text but is not UTF-8, or
   * work would wait for its own lock.
   */
  public static final class InvalidArgument extends HoldfastException {
    public InvalidArgument(String message) {
      super(message);
    }

    InvalidArgument(String message, Exception cause) {
      this(message + ": " + cause);
      initCause(cause);
    }
  }

  /** The cluster is full or damaged, or the request exceeds one of its limits. */
  public static sealed class Refused extends HoldfastException {
    /** Whether an alarm or an overload is the cause, so that the same request may later pass. */
    private boolean isPassing;

    public Refused(String message) {
      super(message);
    }

    static Refused passing(String message) {
      var refused = new Refused(message);
      refused.isPassing = true;
      return refused;
    }

    boolean isPassing() {
      return isPassing;
    }
  }

  /** The cluster is too old, is etcd, or is behind a proxy that drops fences. */
  public static final class Unsupported extends Refused {
    public Unsupported(String message) {
      super(message);
    }
  }

  /** The id of a {@link Once} has no attempt left. The work has not run in this call. */
  public static final class Exhausted extends HoldfastException {
    public Exhausted(String message) {
      super(message);
    }
  }

  /** The work of a {@link Once} has succeeded, but may not be recorded, so it can run again. */
  public static final class Unrecorded extends HoldfastException {
    public Unrecorded(String message) {
      super(message);
    }
  }

  /** The client is closed. */
  public static final class Closed extends HoldfastException {
    public Closed(String message) {
      super(message);
    }
  }

  /** Work outlasts the closing of its client. Its lock is renewed until it returns. */
  public static final class StillHeld extends HoldfastException {
    public StillHeld(String message) {
      super(message);
    }
  }
}
