package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import holdfast.client.Request.Route;
import java.net.InetAddress;
import java.net.URI;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.FutureTask;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.Predicate;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import java.util.logging.StreamHandler;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Timeout;

/**
 * One client before scripted members a, b and c, which serve everything unless a script objects.
 * The TTL is so long that only a jump of the clock moves a deadline, however slow the machine is.
 * These tests are for what only Java has. Those in tests/clients have the rules of all libraries.
 */
@Timeout(120)
abstract class Scene {
  static final int TTL = 600;
  static final double STOP = 0.75 * TTL;
  static final Answer NO_LEADER = error(14, "etcdserver: no leader");
  static final Logger LOG = Logger.getLogger("holdfast.client");

  /** A request at a member. */
  record Seen(String member, Route route, Json body, Map<String, List<String>> headers) {}

  interface Script {
    /** Returns null for the usual answer. */
    Answer answer(Seen request) throws InterruptedException;
  }

  /** A call on a thread of its own. */
  record Running<T>(Thread thread, FutureTask<T> result) {}

  final Options options =
      new Options()
          .endpoints("a", "b", "c")
          .listedOrder(true)
          .ttl(Duration.ofSeconds(TTL))
          .timeout(Duration.ofSeconds(100));
  final ScriptedSession session = new ScriptedSession();

  /** The next messages of Follow. */
  final BlockingQueue<Map<String, ?>> updates = new LinkedBlockingQueue<>();

  final List<Seen> seen = new CopyOnWriteArrayList<>();
  final List<String> events = new CopyOnWriteArrayList<>();
  final List<String> texts = new CopyOnWriteArrayList<>();
  final Set<Connection> open = ConcurrentHashMap.newKeySet();
  volatile Script script = request -> null;

  /** The members behind each name, if it has several. The first is the usual one. */
  volatile List<InetAddress> addresses = List.of();

  Core core;
  private final Set<String> senders = ConcurrentHashMap.newKeySet();
  private volatile double jumped;

  Holdfast connect() throws InterruptedException {
    core = Core.connect(context());
    return new Holdfast(core);
  }

  /** The client connects in the background. */
  Holdfast create() {
    core = Core.start(context());
    return new Holdfast(core);
  }

  private Context context() {
    onEvent(
        event -> {
          texts.add(event.getMessage());
          events.add(event.getLoggerName().substring(LOG.getName().length() + 1));
        });
    var settings = new Settings(options, Map.of());
    var clock = new Clock(() -> System.nanoTime() / 1e9 + jumped);
    var credentials = new Credentials(settings);
    return new Context(settings, credentials, clock, new Threads(), new Members(), Defect.NONE);
  }

  private static void onEvent(Consumer<LogRecord> handler) {
    LOG.setUseParentHandlers(false);
    List.of(LOG.getHandlers()).forEach(LOG::removeHandler);
    LOG.addHandler(
        new StreamHandler() {
          @Override
          public void publish(LogRecord event) {
            handler.accept(event);
          }
        });
  }

  @AfterEach
  void onlyTheClientsThreadsHaveSentAndNoConnectionRemains() throws InterruptedException {
    script = request -> null;
    Thread.interrupted();
    if (core != null) {
      core.holds.all().forEach(Hold::discard);
      core.close();
      // The next test has the same logger.
      core.threads.logged().await();
    }
    eventually(open::isEmpty);
    assertEquals(List.of(), senders.stream().filter(it -> !it.startsWith("holdfast")).toList());
    assertEquals(-1, events.indexOf("fault"), texts::toString);
  }

  /** Advances the clock and wakes no thread, as a suspension does. */
  void suspend(double seconds) {
    jumped += seconds;
  }

  void jump(double seconds) {
    suspend(seconds);
    core.holds.changed.fire();
    core.session.wake();
  }

  /** Moves the clock by this much, and waits until the session is renewed. */
  void renewAfter(double seconds) {
    double due = core.clock.now() + seconds;
    jump(seconds);
    eventually(() -> core.session.lease().renewedAt() >= due);
  }

  List<Seen> seen(Route route) {
    return seen.stream().filter(it -> it.route == route).toList();
  }

  Seen await(Route route) {
    eventually(() -> !seen(route).isEmpty());
    return seen(route).get(0);
  }

  /** The outcomes that the client has offered for its attempts of once. */
  List<String> results() {
    return seen(Route.FINISH).stream().map(it -> it.body().text("outcome")).toList();
  }

  void when(Predicate<Seen> applies, Script reaction) {
    script = request -> applies.test(request) ? reaction.answer(request) : null;
  }

  void when(Route route, Script reaction) {
    when(it -> it.route == route, reaction);
  }

  /** Polls, and leaves the thread's interrupt alone. */
  static void eventually(BooleanSupplier condition) {
    long deadline = System.nanoTime() + Duration.ofSeconds(60).toNanos();
    while (!condition.getAsBoolean()) {
      if (System.nanoTime() > deadline) {
        throw new AssertionError("timed out");
      }
      LockSupport.parkNanos(Duration.ofMillis(5).toNanos());
    }
  }

  static <T> Running<T> start(Callable<T> call) {
    var result = new FutureTask<>(call);
    var thread = new Thread(result, "application");
    thread.setDaemon(true);
    thread.start();
    return new Running<>(thread, result);
  }

  /** Returns only by an interrupt. */
  static <T> T hang() throws InterruptedException {
    new CountDownLatch(1).await();
    throw new AssertionError();
  }

  static Answer ok(Map<String, ?> body) {
    return Answer.of(200, Json.write(body), Map.of("grpc-metadata-holdfast-fence-checked", "1"));
  }

  /** The code is that of gRPC. */
  static Answer error(int code, String message) {
    return Answer.of(500, Json.write(Map.of("code", code, "message", message)));
  }

  static Answer memberOf(String cluster) {
    return Answer.of(503, "", Map.of(Request.CLUSTER, cluster));
  }

  static Json json(Map<String, ?> fields) {
    return Json.parse(Json.write(fields));
  }

  private Answer usual(Seen request, Connection.Listener listener) throws InterruptedException {
    return switch (request.route) {
      case QUESTION -> memberOf("home");
      case LISTEN -> session.listen(listener);
      case SEND -> ok(session.receive(request.body));
      case FOLLOW -> follow(listener);
      case OPEN_WRITER -> ok(Map.of("lease", "9", "ttl_seconds", "60"));
      case BEGIN ->
          request.body.has("token")
              ? ok(Map.of("verdict", "WORK", "attempt", results().size() + 1))
              : ok(Map.of());
      default -> ok(Map.of("header", Map.of(), "responses", List.of(Map.of())));
    };
  }

  private Answer follow(Connection.Listener listener) throws InterruptedException {
    boolean readsOn = true;
    while (readsOn) {
      readsOn = listener.message(json(updates.take()));
    }
    return Answer.SILENCE;
  }

  private final class Members implements Connection.Dialer {
    private volatile List<InetAddress> known = List.of();

    @Override
    public Connection open(Address wanted) {
      known = addresses;
      boolean takesFirst =
          !known.isEmpty() && (wanted.ip() == null || !known.contains(wanted.ip()));
      var connection =
          new Member(takesFirst ? new Address(wanted.endpoint(), known.get(0)) : wanted);
      open.add(connection);
      return connection;
    }

    @Override
    public List<InetAddress> known(URI endpoint) {
      return known;
    }

    @Override
    public List<InetAddress> lookUp(URI endpoint) {
      known = addresses;
      return known;
    }
  }

  private final class Member implements Connection {
    private final Address address;

    Member(Address address) {
      this.address = address;
    }

    @Override
    public Answer send(Request request, Listener listener) throws InterruptedException {
      senders.add(Thread.currentThread().getName());
      String name =
          address.ip() == null ? address.endpoint().getHost() : address.ip().getHostAddress();
      var arrived = new Seen(name, request.route(), Json.parse(request.body()), request.headers());
      // A test that has seen the request cannot change its script any more.
      Script present = script;
      seen.add(arrived);
      Answer answer = present.answer(arrived);
      return answer == null ? usual(arrived, listener) : answer;
    }

    @Override
    public Address address() {
      return address;
    }

    @Override
    public void close() {
      open.remove(this);
    }
  }
}
