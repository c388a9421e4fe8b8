package holdfast.client;

import holdfast.client.Request.Route;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * Follows keys, a leader or a group on a thread of its own, until it is ended. The member deals
 * with compactions and restores, so this only gathers updates, and calls again with its last
 * cursor.
 */
final class Follow {
  /** It is longer than it takes to replace a silent member. */
  static final double STALE = 7;

  /** A member sends a sign of life after each quiet 2 s. */
  private static final double MAX_SILENCE = 5;

  private static final double MAX_PAUSE = 3;

  /** A refusal lasts until an operator acts, and checking a password is expensive. */
  private static final double PAUSE_AFTER_REFUSAL = 5;

  /** A failure that lasts is logged this often. */
  private static final double REPORT_INTERVAL = 60;

  /**
   * What to follow.
   *
   * @param what its name for people
   * @param prefix what the user must be able to read
   */
  record Subject(Map<String, ?> fields, String what, String prefix) {
    static Subject prefix(String prefix) {
      String what = "the keys with the prefix \"" + prefix + "\"";
      return new Subject(Map.of("prefix", Utf8.encodeKey(prefix)), what, prefix);
    }

    static Subject election(String name) {
      var fields = Map.of("election", Utf8.requireKey("the name", name));
      return new Subject(fields, "the election \"" + name + "\"", name + "/");
    }

    static Subject group(String name, String member, int shards) {
      var group =
          Map.of("name", Utf8.encodeKey(name), "member", Utf8.encodeKey(member), "shards", shards);
      return new Subject(Map.of("group", group), "the group \"" + name + "\"", name + "/");
    }
  }

  /** The messages of one update. After a reset they have the whole state. */
  record Update(boolean isReset, long revision, List<Json> messages) {
    List<Json> events() {
      return messages.stream().flatMap(it -> it.list("events").stream()).toList();
    }
  }

  /** It is called on the thread that follows. */
  interface Reader {
    void apply(Update update);

    /** Whether it has room for further updates. Until then, they wait in the cluster. */
    default boolean isReady() {
      return true;
    }

    /** Whether a stale state must be replaced as a whole, since a backlog has no visible end. */
    default boolean needsReset() {
      return false;
    }

    /** Whether to keep trying after the user has lost its right or its password. */
    default boolean outlastsRefusals() {
      return false;
    }
  }

  /** It fires after each update, and at the end. */
  final Signal changed = new Signal();

  final Subject subject;
  private final Core core;
  private final Clock clock;
  private final Reader reader;
  private final OldMembers oldMembers;
  private volatile Thread thread;
  private volatile Supplier<HoldfastException> end;
  private volatile double confirmedAt = Clock.NEVER;
  private volatile String trouble;
  private String cursor = "";
  private double failingSince;
  private double reportAt;
  private boolean isStaleReported;

  Follow(Core core, Subject subject, Reader reader) {
    this.core = core;
    this.subject = subject;
    this.reader = reader;
    clock = core.clock;
    oldMembers = new OldMembers(core.cluster);
  }

  void start() {
    failingSince = clock.now();
    reportAt = failingSince + core.settings.timeout;
    core.follows.add(this);
    if (core.holds.isClosing()) {
      end(Holds::closed);
      throw Holds.closed();
    }
    thread = core.threads.repeat("holdfast-follow", () -> end != null, this::step);
  }

  /** Any thread may call it. The first reason counts. */
  void end(Supplier<HoldfastException> reason) {
    if (core.follows.remove(this)) {
      end = reason;
      hangUp();
      changed.fire();
    }
  }

  boolean hasEnded() {
    return end != null;
  }

  void requireRunning() {
    if (end != null) {
      throw end.get();
    }
  }

  /** Whether it has had an update, and no member has confirmed that for long. */
  boolean isStale() {
    return clock.now() >= confirmedAt + STALE;
  }

  /** A reader that has kept the stream waiting cannot expect a confirmation for that time. */
  void excuse() {
    confirmedAt = clock.now();
  }

  /** Why it has no stream. */
  String trouble() {
    return trouble == null ? core.cluster.trouble : trouble;
  }

  /** Returns whether the condition has come true by that time. It throws if the following ends. */
  boolean await(BooleanSupplier condition, double until) throws InterruptedException {
    while (true) {
      CountDownLatch change = changed.next();
      requireRunning();
      if (condition.getAsBoolean()) {
        return true;
      } else if (clock.now() >= until) {
        return false;
      }
      clock.awaitBriefly(change, until);
    }
  }

  /** Passes the newest state to the listener, now and after changes, on a thread of its own. */
  <T> void listen(Supplier<T> newest, Consumer<? super T> listener) {
    core.threads.submit(
        () -> {
          try {
            for (T seen = null; ; ) {
              T known = seen;
              await(() -> !newest.get().equals(known), Clock.NEVER);
              seen = newest.get();
              call(listener, seen);
            }
          } catch (HoldfastException ended) {
            return null;
          }
        });
  }

  private <T> void call(Consumer<? super T> listener, T state) {
    try {
      listener.accept(state);
    } catch (RuntimeException failure) {
      core.threads.warn("callback", "a listener of " + subject.what + " has thrown " + failure);
    }
    // An interrupt that it has left must not end the listening.
    Thread.interrupted();
  }

  private void hangUp() {
    Thread running = thread;
    if (running != null) {
      // An interrupt can block while it closes a channel.
      core.threads.execute(running::interrupt);
    }
  }

  private void step() {
    try {
      await(reader::isReady, Clock.NEVER);
      Link link = core.calls.lane.take(Clock.NEVER, this::tick);
      Runnable mover = this::hangUp;
      link.movers.add(mover);
      try {
        if (!link.isAbandoned()) {
          stream(link);
        }
      } finally {
        link.movers.remove(mover);
        link.release();
      }
    } catch (InterruptedException moved) {
      // The next step finds the other member, unless this has ended.
    } catch (HoldfastException refusal) {
      end(() -> refusal);
    }
  }

  private void stream(Link link) throws InterruptedException {
    boolean resumes = !isStale() || !reader.needsReset();
    var fields = new HashMap<String, Object>(subject.fields);
    fields.put("cursor", resumes ? cursor : "");
    var messages = new Messages(link);
    Answer failure = core.cluster.send(link, new Request(Route.FOLLOW, fields), messages);
    if (messages.hasHungUp) {
      return;
    }
    Answer answer = oldMembers.interpret(link.address(), failure);
    trouble = link.address() + ": " + answer.message();
    double now = clock.now();
    double pause = core.cluster.timing.backoff(Clock.NEVER, now - failingSince, Math.random());
    if (answer.isOutage()) {
      core.calls.lane.failed(link, failure);
    } else if (answer.is("BAD_REQUEST")
        || answer.is("CLUSTER_VERSION")
        || answer.isForbidden() && !reader.outlastsRefusals()) {
      end(
          () ->
              answer.isDenied()
                  ? Keys.denial(answer, "read on the prefix", List.of(subject.prefix))
                  : answer.toException());
      return;
    }
    double limit = answer.isForbidden() ? PAUSE_AFTER_REFUSAL : Math.min(pause, MAX_PAUSE);
    tick();
    clock.sleep(now + limit, this::tick);
  }

  /** Reports what is due while there is no stream. */
  private void tick() {
    requireRunning();
    if (isStale() && !isStaleReported) {
      isStaleReported = true;
      core.threads.warn("stale", "the state of " + subject.what + " may be out of date");
    }
    double now = clock.now();
    if (now >= reportAt) {
      reportAt = now + REPORT_INTERVAL;
      String text = "cannot read " + subject.what + ", and keeps trying: " + trouble();
      core.threads.warn("cannot_watch", text);
    }
  }

  /** Gathers the updates of one stream. */
  private final class Messages implements Connection.Listener {
    private final Link link;
    private List<Json> gathered = new ArrayList<>();
    private boolean isReset;
    private boolean hasHungUp;

    Messages(Link link) {
      this.link = link;
    }

    @Override
    public double maxSilence() {
      return MAX_SILENCE;
    }

    @Override
    public void progress() {
      link.heardAt = clock.now();
    }

    @Override
    public boolean message(Json message) throws InterruptedException {
      if (message.isSet("reset")) {
        gathered.clear();
        isReset = true;
      }
      gathered.add(message);
      hasHungUp = end != null || !isReset && isStale() && reader.needsReset();
      if (!hasHungUp && !message.isSet("more")) {
        var update = new Update(isReset, message.integer("revision"), gathered);
        gathered = new ArrayList<>();
        isReset = false;
        cursor = message.text("cursor");
        hasHungUp = !deliver(update);
      }
      return !hasHungUp;
    }

    private boolean deliver(Update update) throws InterruptedException {
      reader.apply(update);
      double now = clock.now();
      confirmedAt = now;
      failingSince = now;
      reportAt = now + STALE;
      trouble = null;
      isStaleReported = false;
      core.calls.lane.served();
      core.cluster.identity.served(now);
      changed.fire();
      // A reader that stays behind must not fill the window of a connection that calls share.
      return await(reader::isReady, now + Clock.SLICE);
    }
  }
}
