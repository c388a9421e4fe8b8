package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import holdfast.client.Request.Route;
import java.net.InetAddress;
import java.net.URI;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicInteger;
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
 */
@Timeout(120)
abstract class Scene {
  static final int TTL = 600;
  static final double RENEWAL_DUE = 15;
  static final double STOP = 0.75 * TTL;
  static final Answer NO_LEADER = error(503, "unavailable", "no leader");
  static final Logger LOG = Logger.getLogger("holdfast.client");

  /** A request at a member. */
  record Seen(String member, Route route, Json body, Map<String, String> headers) {}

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
  final List<Seen> seen = new CopyOnWriteArrayList<>();
  final List<String> events = new CopyOnWriteArrayList<>();
  final List<String> texts = new CopyOnWriteArrayList<>();
  final Set<Connection> open = ConcurrentHashMap.newKeySet();
  volatile Script script = request -> null;

  /** The members behind each name, if it has several. The first is the usual one. */
  volatile List<InetAddress> addresses = List.of();

  /** When a name was looked up without a new connection. */
  final List<Double> lookedUpAt = new CopyOnWriteArrayList<>();

  Core core;
  private final Set<String> senders = ConcurrentHashMap.newKeySet();
  private final AtomicInteger tokens = new AtomicInteger();
  private volatile double jumped;

  Holdfast connect() throws InterruptedException {
    onEvent(
        event -> {
          texts.add(event.getMessage());
          logged(event.getLoggerName().substring(LOG.getName().length() + 1));
        });
    var settings = new Settings(options, Map.of());
    var clock = new Clock(this::uptime);
    core =
        Core.connect(
            new Context(settings, new Credentials(settings), clock, new Threads(), new Members()));
    return new Holdfast(core);
  }

  /** Each reading of the client's clock calls this. */
  double uptime() {
    return System.nanoTime() / 1e9 + jumped;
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

  /** Blocks the client's thread of events for good, because the next test has the same logger. */
  private void silence() throws InterruptedException {
    var isBlocked = new CountDownLatch(1);
    onEvent(
        event -> {
          isBlocked.countDown();
          Threads.uninterruptibly(Scene::hang);
        });
    core.threads.warn("ended", "the test has ended");
    isBlocked.await();
  }

  void logged(String event) {
    events.add(event);
  }

  @AfterEach
  void onlyTheClientsThreadsHaveSent() throws InterruptedException {
    script = request -> null;
    if (core != null) {
      core.holds.close();
      core.holds
          .all()
          .forEach(
              it -> {
                it.endWork();
                it.release();
              });
      silence();
    }
    assertEquals(Set.of("holdfast"), senders);
  }

  /** Advances the clock and wakes no thread, as a suspension does. */
  void suspend(double seconds) {
    jumped += seconds;
  }

  void jump(double seconds) {
    suspend(seconds);
    core.holds.changed.fire();
    core.holds.wake();
  }

  /** Waits for the condition, without the pauses of the renewer's backoff. */
  void withoutPauses(BooleanSupplier condition) {
    eventually(
        () -> {
          core.renewer.lane.endPauseBy(Clock.LONG_AGO);
          return condition.getAsBoolean();
        });
  }

  /** Moves the clock by this much, and waits until all holds are renewed. */
  void renewAfter(double seconds) {
    jump(seconds);
    withoutPauses(
        () -> core.holds.all().stream().allMatch(it -> it.lease.renewAt(0) > core.clock.now()));
  }

  List<Seen> seen(Route route) {
    return seen.stream().filter(it -> it.route == route).toList();
  }

  Seen await(Route route) {
    eventually(() -> !seen(route).isEmpty());
    return seen(route).get(0);
  }

  void when(Predicate<Seen> applies, Script reaction) {
    script = request -> applies.test(request) ? reaction.answer(request) : null;
  }

  void when(Route route, Script reaction) {
    when(it -> it.route == route, reaction);
  }

  /** Makes the next renewal report all holds as lost. */
  void takeAway() {
    when(Route.RENEW, request -> holds(request, Map.of("error", "lost", "message", "taken away")));
    jump(RENEWAL_DUE);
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
    return new Answer(200, Json.write(body), Json.parse(Json.write(body)), "", true);
  }

  static Answer error(int status, String error, String message) {
    return Answer.of(status, Json.write(Map.of("error", error, "message", message)));
  }

  static Answer memberOf(String cluster) {
    return new Answer(503, "", new Json(null), cluster, false);
  }

  static Answer holds(Seen request, Map<String, ?> each) {
    return ok(Map.of("holds", request.body.list("handles").stream().map(it -> each).toList()));
  }

  private Answer usual(Seen request) {
    return switch (request.route) {
      case QUESTION -> memberOf("home");
      case GREETING, RENEW -> holds(request, Map.of("valid_seconds", 0.95 * TTL));
      case ACQUIRE -> {
        int token = tokens.incrementAndGet();
        yield ok(
            Map.of(
                "handle",
                "h" + token,
                "token",
                token,
                "attempt",
                token,
                "ttl_seconds",
                TTL,
                "valid_seconds",
                0.95 * TTL));
      }
      default -> ok(Map.of("header", Map.of(), "responses", List.of(Map.of())));
    };
  }

  private final class Members implements Connection.Dialer {
    private volatile List<InetAddress> known = List.of();

    @Override
    public Connection open(URI endpoint, InetAddress address) {
      known = addresses;
      return dial(endpoint, address == null && !known.isEmpty() ? known.get(0) : address);
    }

    @Override
    public List<InetAddress> known(URI endpoint) {
      return known;
    }

    @Override
    public List<InetAddress> lookUp(URI endpoint) {
      lookedUpAt.add(core.clock.now());
      known = addresses;
      return known;
    }
  }

  private Connection dial(URI endpoint, InetAddress address) {
    var connection =
        new Connection() {
          @Override
          public Answer send(Request request, Map<String, String> headers)
              throws InterruptedException {
            senders.add(Thread.currentThread().getName());
            var arrived =
                new Seen(
                    address == null ? endpoint.getHost() : address.getHostAddress(),
                    request.route(),
                    Json.parse(request.body()),
                    Map.copyOf(headers));
            // A test that has seen the request cannot change its script any more.
            Script present = script;
            seen.add(arrived);
            Answer answer = present.answer(arrived);
            return answer == null ? usual(arrived) : answer;
          }

          @Override
          public InetAddress address() {
            return address;
          }

          @Override
          public void close() {
            open.remove(this);
          }
        };
    open.add(connection);
    return connection;
  }
}
