package holdfast.client;

import static java.util.stream.Collectors.joining;

import java.lang.StackWalker.StackFrame;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;

/**
 * One request for locks, from its start until its places have left. On the wire it gets a new id
 * whenever it has to enter its queues again.
 *
 * <p>The session's thread completes its futures, so nothing that can block may depend on them.
 */
final class Ticket {
  /** The limit of a read lock. */
  static final long SHARED = (1L << 32) - 1;

  /** The classes between the application and the constructor. */
  private static final Set<String> ENTRIES =
      Set.of(Ticket.class.getName(), Core.class.getName(), Lock.class.getName());

  /** Its first batch of frames reaches the application, and it never reads the whole stack. */
  private static final StackWalker WALKER = StackWalker.getInstance(Set.of(), 10);

  enum Role {
    LOCK,
    ONCE,
    /** It yields when it is asked. */
    LEADER,
    SHARD,
    /** A place in a group. It has no work, and so never gets a hold. */
    MEMBER;

    /** A job may finish during a drain. The other roles outlast losses and alarms instead. */
    boolean isJob() {
      return this == LOCK || this == ONCE;
    }

    Holdfast.Kind kind() {
      return switch (this) {
        case LEADER -> Holdfast.Kind.ELECTION;
        case ONCE -> Holdfast.Kind.ONCE;
        case LOCK, SHARD, MEMBER -> Holdfast.Kind.LOCK;
      };
    }
  }

  record Want(String name, long weight, long limit, byte[] value) {
    static Want exclusive(String name, byte[] value) {
      return new Want(name, 1, 1, value);
    }

    void requireValid() {
      Utf8.requireKey("the name of a lock", name);
      Names.requireStable(name);
    }

    Map<String, ?> fields() {
      return Map.of("name", Utf8.encodeKey(name), "weight", weight, "limit", limit, "value", value);
    }
  }

  /** A change of a place. Its end is the failure, or null. */
  record Relax(Want want, CompletableFuture<Supplier<HoldfastException>> end) {}

  final List<Want> wants;
  final Role role;
  final String label;

  /** Null unless the hook receives its phases. */
  final Hook.Observed observed;

  /** The limit of its wait. 0 only tries. */
  final double limit;

  final double beganAt;
  final Thread caller = Thread.currentThread();

  /** The hold, or null after a failure. */
  final CompletableFuture<Hold> answered = new CompletableFuture<>();

  /** Whether the cluster has confirmed that its places are gone, before the client has ended. */
  final CompletableFuture<Boolean> left = new CompletableFuture<>();

  final CompletableFuture<Held.Ask> asked = new CompletableFuture<>();

  /** It makes the exception on the thread that throws it. */
  volatile Supplier<HoldfastException> failure;

  /** The latest one that the cluster has named, or null. */
  volatile LockEvent.Obstacle obstacle;

  // These belong to the session's thread.
  final Deque<Relax> relaxing = new ArrayDeque<>();
  long id;
  Hold hold;
  boolean isReportedAsBlocking;

  /** The application's call. It is null for a standby, which no warning names. */
  private final StackFrame site;

  Ticket(
      List<Want> wants, Role role, double limit, String label, Hook.Observed observed, double now) {
    this.wants = wants;
    this.role = role;
    this.limit = limit;
    this.label = observed == null ? label : observed.label;
    this.observed = observed;
    beganAt = now;
    site =
        role == Role.LOCK
            ? WALKER.walk(
                frames ->
                    frames
                        .filter(it -> !ENTRIES.contains(it.getClassName()))
                        .findFirst()
                        .orElse(null))
            : null;
  }

  /** Its names, for people. */
  String names() {
    return wants.stream().map(it -> Text.quoted(it.name)).collect(joining(", "));
  }

  /** Its names with its label. */
  String labelled() {
    return names() + Labels.suffix(label);
  }

  /** Where it was made, for people. */
  String origin() {
    return (site == null ? "" : "at " + site + " ")
        + "in the thread "
        + Text.quoted(caller.getName());
  }

  boolean isTry() {
    return limit == 0;
  }
}
