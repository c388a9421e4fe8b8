package holdfast.client;

import holdfast.client.Request.Route;
import holdfast.client.Ticket.Role;
import holdfast.client.Ticket.Want;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.SortedMap;
import java.util.stream.Stream;

/**
 * A client of one Holdfast cluster. Make one for the process, and share it between threads. It
 * keeps one session for all its locks on daemon threads of its own, and moves to another member
 * when one fails.
 *
 * <p>It logs to the {@link System.Logger} {@code holdfast.client.EVENT}.
 */
public final class Holdfast implements AutoCloseable {
  /** It leaves 3 of the 10 s of docker stop to stop the remaining work and to release its locks. */
  private static final double DEFAULT_DRAIN = 7;

  /** It outlasts an election, and suffices for megabytes of keys. */
  private static final Duration DEFAULT_LOAD = Duration.ofSeconds(30);

  /** The holder of an election's lock, with its token as the term. */
  public record Leader(String value, long term, String owner) {
    /**
     * What it proclaims.
     *
     * @throws HoldfastException.InvalidArgument if that is not UTF-8
     */
    @Override
    public String value() {
      return Utf8.decode(bytes(), "the value of the leader", "bytes");
    }

    /** Like {@link #value}, for any value. */
    public byte[] bytes() {
      return Utf8.encodeKey(value);
    }
  }

  /** What a request is for. All kinds share one queue, but only a lock's waiters can be stuck. */
  public enum Kind {
    /** A lock, a read lock, a semaphore, a shard, or a place in a group. */
    LOCK,
    /** A campaign of {@link Holdfast#lead}, with or without a value. */
    ELECTION,
    /** A call of {@link Holdfast#once}. */
    ONCE;

    final String wireName = "KIND_" + name();

    /** A kind of a later release counts as a lock. */
    static Kind of(String wireName) {
      return Stream.of(values()).filter(it -> it.wireName.equals(wireName)).findAny().orElse(LOCK);
    }
  }

  /**
   * A holder or a waiter. Its value is empty if that has more than 1,024 bytes, and its label if
   * its request has none.
   */
  public record Contender(
      String owner, long token, Bytes value, long weight, long limit, String label, Kind kind) {}

  /** The first 1,000 queue entries of a lock, in order. The two numbers count all. */
  public record Queue(
      List<Contender> holders, List<Contender> waiters, long holding, long waiting) {}

  /**
   * The state of a client's session.
   *
   * @param connected whether a member has confirmed the session in time, so that locks can be held
   * @param endpoint the one that was last used, or else the first
   * @param cluster its id and incarnation, once a member has responded
   * @param trouble why the client is not connected
   */
  public record Status(
      boolean connected, String endpoint, Optional<String> cluster, Optional<String> trouble) {}

  private final Core core;
  private final Keys keys;

  Holdfast(Core core) {
    this.core = core;
    keys = new Keys(core, null);
  }

  /** Connects as the environment variables say. {@link Options} names them. */
  public static Holdfast connect() throws InterruptedException {
    return connect(new Options());
  }

  /**
   * Finds the cluster, checks the credentials, and opens a session.
   *
   * @throws HoldfastException.Unsupported if the endpoints are not members of 0.10.0 or later
   */
  public static Holdfast connect(Options options) throws InterruptedException {
    return new Holdfast(Core.connect(context(options)));
  }

  /** Like {@link #create(Options)}, as the environment variables say. */
  public static Holdfast create() {
    return create(new Options());
  }

  /**
   * Returns at once, and connects in the background, so a service can start during an outage. Calls
   * wait for the connection as they would for any outage, and {@link #status} shows it.
   */
  public static Holdfast create(Options options) {
    return new Holdfast(Core.start(context(options)));
  }

  /** Returns at once, so it suits a readiness probe. */
  public Status status() {
    Session session = core.session;
    Lease lease = session.lease();
    Optional<String> trouble = session.trouble();
    if (!core.holds.allowsRetry()) {
      trouble = Optional.of(Holds.closed().getMessage());
    } else if (trouble.isPresent()) {
      session.wake();
    } else if (lease == null || core.clock.now() >= lease.stopAt()) {
      trouble = Optional.of("no member has confirmed the session in time");
    }
    Address used = core.cluster.attachedAt;
    String endpoint = String.valueOf(used == null ? core.cluster.endpoints.get(0) : used);
    var cluster = Optional.ofNullable(core.cluster.identity.home()).map(Identity.Home::name);
    return new Status(trouble.isEmpty(), endpoint, cluster, trouble);
  }

  /** Replaces the endpoints for all later connections. The session and its holds continue. */
  public void setEndpoints(String... endpoints) {
    core.cluster.endpoints = Isolation.adapt(core.settings, List.of(endpoints));
    core.session.wake();
  }

  /**
   * Replaces the credentials, also those of a password file. Call it before the old ones stop
   * working. A session stays with the user who has opened it, for as long as that can log in.
   */
  public void setLogin(String user, String password) {
    Settings.require(!user.isEmpty() && !password.isEmpty(), "a login needs a user and a password");
    core.cluster.context.credentials().setLogin(user, password);
    core.session.wake();
  }

  /** Describes the exclusive lock of this name. */
  public Lock lock(String name) {
    return new Lock(core, Want.exclusive(name, new byte[0]));
  }

  /** Describes a lock that readers share, and that excludes {@link #lock}. */
  public Lock readLock(String name) {
    return new Lock(core, new Want(name, 1, Ticket.SHARED, new byte[0]));
  }

  /** Describes one permit of a semaphore that has {@code limit}. */
  public Lock semaphore(String name, int limit) {
    return semaphore(name, limit, 1);
  }

  /** Describes {@code weight} permits of a semaphore that has {@code limit}. */
  public Lock semaphore(String name, int limit, int weight) {
    Settings.require(weight >= 1 && weight <= limit, "the weight must be from 1 to the limit");
    return new Lock(core, new Want(name, weight, limit, new byte[0]));
  }

  /**
   * Describes up to 16 locks as one, with one token. Their own waits are ignored, and the first
   * label among them applies.
   *
   * <p>Such requests cannot deadlock each other. But one occupies its free names while it waits for
   * the others, so it can deadlock with a caller that nests locks of the same names.
   */
  public Lock all(Lock... locks) {
    return Lock.all(core, List.of(locks));
  }

  /** Like {@link #all(Lock...)}, for exclusive locks. */
  public Lock all(String... names) {
    return Lock.all(core, Stream.of(names).map(this::lock).toList());
  }

  /** Describes the work with this id, such as a date. All ids of a name take turns at its lock. */
  public Once once(String name, String id) {
    return new Once(core, new OnceCall.Terms(name, id, OnceCall.DEFAULT_ATTEMPTS, null, 0, 0, ""));
  }

  /**
   * Campaigns with a value such as an address, and runs the task in each term, on this thread.
   *
   * <p>If the leadership is lost or asked for, the task is stopped. When it has returned, its
   * exception is discarded and the campaign begins again. That can clear an interrupt of your own,
   * as {@link Held} explains, so {@link #close} is the sure way to end the loop from outside. The
   * campaign also begins again if {@link HoldfastException.Unavailable} ends the task.
   *
   * <p>The loop ends when a task that was not stopped returns or throws anything else, and on bad
   * credentials, permissions or arguments. It outlasts outages and alarms.
   */
  public <E extends Exception> void lead(String name, String value, Task<Held, E> task)
      throws E, InterruptedException {
    lead(name, Utf8.encode(value), task);
  }

  /** Like {@link #lead(String, String, Task)}. */
  public <E extends Exception> void lead(String name, byte[] value, Task<Held, E> task)
      throws E, InterruptedException {
    lead(name, value, "", task);
  }

  /**
   * Like {@link #lead(String, String, Task)}, with a {@link Lock#label label} for each campaign.
   */
  public <E extends Exception> void lead(
      String name, String value, String label, Task<Held, E> task) throws E, InterruptedException {
    lead(name, Utf8.encode(value), label, task);
  }

  /** Like {@link #lead(String, String, String, Task)}. */
  public <E extends Exception> void lead(
      String name, byte[] value, String label, Task<Held, E> task) throws E, InterruptedException {
    String checked = Labels.checked(label);
    List<Want> wants = List.of(Want.exclusive(name, value.clone()));
    Enclosing.refuseDeadlock(core.cluster.identity.home(), wants);
    while (true) {
      Hold hold = core.acquire(wants, Role.LEADER, Clock.NEVER, checked);
      Term term = Term.serve(hold, task, new Held(hold));
      if (term.end() == Term.End.FINAL) {
        term.outcome().<E>get();
        return;
      } else if (term.end() == Term.End.OUTAGE) {
        core.clock.sleep(core.clock.now() + Term.PAUSE, core.holds::requireRetryAllowed);
      }
    }
  }

  /** Returns the present leader of an election. */
  public Optional<Leader> leader(String name) throws InterruptedException {
    Json answer = read(Route.CANDIDATES, name);
    Json leader = answer.get("leader");
    Json place = leader.get("place");
    return answer.has("leader")
        ? Optional.of(new Leader(leader.name("value"), place.integer("token"), place.text("owner")))
        : Optional.empty();
  }

  /** Follows the leader of an election and its value. */
  public Watch<Optional<Leader>> observe(String name) {
    return Watch.ofElection(core, name);
  }

  /** Returns who holds a lock, a semaphore or an election, and who waits. */
  public Queue queue(String name) throws InterruptedException {
    Json lock = read(Route.QUEUE, name).get("lock");
    boolean isSole = lock.has("holder") && !lock.has("holders");
    return new Queue(
        contenders(isSole ? List.of(lock.get("holder")) : lock.list("holders")),
        contenders(lock.list("waiters")),
        lock.integer("holding"),
        lock.integer("waiting"));
  }

  /** Joins a group under a unique id. */
  public Group group(String name) throws InterruptedException {
    return Group.join(core, name, null);
  }

  /** Joins a group, and returns when that lists the id, which has from 1 to 1,024 bytes. */
  public Group group(String name, String member) throws InterruptedException {
    return Group.join(core, name, member);
  }

  /** Returns the sorted ids of a group's members and workers of shards, without joining it. */
  public List<String> members(String group) throws InterruptedException {
    return Stream.of(queue(group + "/members"), queue(group + "/workers"))
        .flatMap(it -> it.holders().stream())
        .map(it -> Utf8.decodeKey(it.value().toArray()))
        .filter(it -> !it.isEmpty())
        .distinct()
        .sorted()
        .toList();
  }

  /**
   * Describes the shards 0 to {@code count} - 1, which the living members of a group divide among
   * them. All members must pass the same count.
   */
  public Shards shards(String group, int count) {
    return new Shards(core, new Sharing.Terms(group, count, null, Thread::new, ""));
  }

  /**
   * Returns the latest value of a key.
   *
   * @throws HoldfastException.InvalidArgument if that is not UTF-8
   */
  public Optional<String> get(String key) throws InterruptedException {
    return keys.get(key);
  }

  /** Like {@link #get}, for any value. */
  public Optional<byte[]> getBytes(String key) throws InterruptedException {
    return keys.getBytes(key);
  }

  /**
   * Writes a key. The client repeats the write through the failure of a member, and the cluster
   * applies it at most once. {@link Held#put} also fences it.
   *
   * @throws HoldfastException.OutcomeUnknown if the timeout has ended before the answer
   * @throws InterruptedException which also leaves the outcome unknown
   */
  public void put(String key, String value) throws InterruptedException {
    keys.put(key, Utf8.encode(value));
  }

  /** Like {@link #put(String, String)}. */
  public void put(String key, byte[] value) throws InterruptedException {
    keys.put(key, value);
  }

  /** Deletes a key as {@link #put} writes one, and returns whether it existed. */
  public boolean delete(String key) throws InterruptedException {
    return keys.delete(key);
  }

  /** Writes a key if it has the expected value, and returns whether. Null stands for no key. */
  public boolean compareAndSwap(String key, String expected, String value)
      throws InterruptedException {
    return transaction().compareAndSwap(key, expected, value);
  }

  /** Begins to collect changes of several keys. */
  public Transaction transaction() {
    return new Transaction(keys);
  }

  /**
   * Returns all keys with this prefix, with their values at one revision. In a key that is not
   * UTF-8, each wrong byte is a lone surrogate, which all calls turn back.
   */
  public SortedMap<String, Bytes> list(String prefix) throws InterruptedException {
    return new Listing(core, prefix).read();
  }

  /**
   * Deletes all keys with this prefix, which must not be empty, and returns their number.
   *
   * @throws HoldfastException.Refused if they include a lock or a record of {@link #once}
   */
  public long deletePrefix(String prefix) throws InterruptedException {
    return keys.deletePrefix(prefix, false);
  }

  /** Like {@link #deletePrefix}, but locks under it are lost, and its jobs can run again. */
  public long forceDeletePrefix(String prefix) throws InterruptedException {
    return keys.deletePrefix(prefix, true);
  }

  /**
   * Writes a key that lives as long as this client, such as the address of a service.
   *
   * <p>This overwrites the key. The client checks it every 3 s, and restores it if it is missing,
   * but leaves the value of another writer. Deleting or overwriting it through this client ends
   * that.
   */
  public void publish(String key, String value) throws InterruptedException {
    core.publisher.publish(key, Utf8.encode(value));
  }

  /** Like {@link #publish(String, String)}. */
  public void publish(String key, byte[] value) throws InterruptedException {
    core.publisher.publish(key, value.clone());
  }

  /** Like {@link #view(String, Duration)}, with a wait of 30 s. */
  public View view(String prefix) throws InterruptedException {
    return view(prefix, DEFAULT_LOAD);
  }

  /**
   * Loads the keys with this prefix, and follows them in the background.
   *
   * @throws HoldfastException.Unavailable if they are not loaded after the wait
   */
  public View view(String prefix, Duration wait) throws InterruptedException {
    return View.load(core, prefix, Settings.limit(wait));
  }

  /** Follows the keys with this prefix. Unlike a view, it skips no transaction. */
  public Watch<Watch.Update> watch(String prefix) {
    return Watch.ofPrefix(core, prefix);
  }

  /**
   * Lets running work of {@link #once} finish for up to 7 s, stops all work, and waits up to the
   * grace and the timeout until the locks are released. An interrupt does not end these waits.
   *
   * <p>Waits, leaders, shards and groups end at once, and only the threads of running jobs can take
   * further locks. A leader whose thread is inside such a job is stopped when the job has ended.
   *
   * @throws HoldfastException.StillHeld if work still runs. The client ends when that returns.
   * @throws HoldfastException.Unavailable if no member has answered. Locks then stay until the TTL
   *     ends.
   */
  @Override
  public void close() {
    core.drain(core.clock.now() + DEFAULT_DRAIN, hold -> hold.ticket.role == Role.ONCE);
    core.close();
  }

  /**
   * Like {@link #close}, but all work that runs under a lock or {@link #once} has the time {@code
   * drain} to finish. With zero, it is stopped at once, even during the drain of another call.
   */
  // An overload of close would make `executor.submit(client::close)` ambiguous.
  public void closeAfter(Duration drain) {
    Settings.require(!drain.isNegative(), "the drain must be 0 seconds or more");
    if (!drain.isZero()) {
      core.drain(core.clock.now() + Clock.seconds(drain), hold -> true);
    }
    core.close();
  }

  private static Context context(Options options) {
    return Context.of(Isolation.settings(options), Clock.SYSTEM, Defect.NONE);
  }

  private Json read(Route route, String name) throws InterruptedException {
    var request = new Request(route, Map.of("name", Utf8.requireKey("the name", name)));
    Answer answer = core.calls.make(request, core.deadline(), core::requireRunning);
    return Keys.success(answer, "read on the prefix", List.of(name + "/"));
  }

  private static List<Contender> contenders(List<Json> places) {
    return places.stream()
        .map(
            it ->
                new Contender(
                    it.text("owner"),
                    it.integer("token"),
                    new Bytes(it.bytes("value")),
                    it.integer("weight"),
                    it.integer("limit"),
                    it.text("label"),
                    Kind.of(it.text("kind"))))
        .toList();
  }
}
