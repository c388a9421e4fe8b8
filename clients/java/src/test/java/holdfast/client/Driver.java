package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.logging.Handler;
import java.util.logging.LogRecord;
import java.util.logging.Logger;

/**
 * The driver of tests/clients, whose README describes its protocol. It uses the public API, and
 * Json.
 */
final class Driver {
  /** The suite runs on busy machines. */
  private static final Duration TIMEOUT = Duration.ofSeconds(20);

  private static final double SUSPENDED =
      Double.parseDouble(System.getenv().getOrDefault("HOLDFAST_DRIVER_SUSPENDED", "0"));
  private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);
  private static final Logger EVENTS = Logger.getLogger("holdfast.client");
  private static final Map<Class<?>, String> ERRORS =
      Map.ofEntries(
          Map.entry(HoldfastException.Busy.class, "busy"),
          Map.entry(HoldfastException.LockLost.class, "lost"),
          Map.entry(HoldfastException.StaleToken.class, "stale"),
          Map.entry(HoldfastException.Unavailable.class, "unavailable"),
          Map.entry(HoldfastException.OutcomeUnknown.class, "unknown"),
          Map.entry(HoldfastException.Unauthenticated.class, "unauthenticated"),
          Map.entry(HoldfastException.PermissionDenied.class, "denied"),
          Map.entry(HoldfastException.InvalidArgument.class, "invalid"),
          Map.entry(HoldfastException.Unsupported.class, "unsupported"),
          Map.entry(HoldfastException.Exhausted.class, "exhausted"),
          Map.entry(HoldfastException.Unrecorded.class, "unrecorded"),
          Map.entry(HoldfastException.Closed.class, "closed"),
          Map.entry(HoldfastException.StillHeld.class, "held"),
          Map.entry(InterruptedException.class, "cancelled"));

  private final Map<String, Call> calls = new ConcurrentHashMap<>();
  private volatile Holdfast client;

  public static void main(String[] arguments) throws IOException, InterruptedException {
    EVENTS.setUseParentHandlers(false);
    EVENTS.addHandler(new Log());
    var driver = new Driver();
    var lines = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    for (String line = lines.readLine(); line != null; line = lines.readLine()) {
      driver.dispatch(Json.parse(line));
    }
  }

  private void dispatch(Json command) throws InterruptedException {
    switch (command.text("do")) {
      case "release" -> calls.get(command.text("id")).released.release();
      case "cancel" -> calls.get(command.text("id")).thread.interrupt();
      default -> {
        var call = new Call(command);
        calls.put(command.text("id"), call);
        call.thread.setDaemon(true);
        call.thread.start();
        if ("connect".equals(command.text("do"))) {
          call.thread.join();
        }
      }
    }
  }

  private static void emit(String id, String event, Map<String, ?> fields) {
    var line = new HashMap<String, Object>(fields);
    line.putAll(Map.of("id", id, "event", event, "at", System.nanoTime() / 1e9 + SUSPENDED));
    OUT.println(Json.write(line));
  }

  /** Its values may be null. */
  private static Map<String, Object> fields(Object... pairs) {
    var fields = new HashMap<String, Object>();
    for (int index = 0; index < pairs.length; index += 2) {
      fields.put((String) pairs[index], pairs[index + 1]);
    }
    return fields;
  }

  private final class Call {
    final Semaphore released = new Semaphore(0);
    final Thread thread = new Thread(this::run);
    private final Json command;
    private volatile Held guard;

    Call(Json command) {
      this.command = command;
    }

    private void run() {
      Map<String, Object> done;
      try {
        done = perform();
      } catch (InterruptedException | RuntimeException failure) {
        String message = failure.getMessage() == null ? failure.toString() : failure.getMessage();
        done =
            fields("error", ERRORS.getOrDefault(failure.getClass(), "other"), "message", message);
      }
      emit("done", done);
    }

    private Map<String, Object> perform() throws InterruptedException {
      Held held = command.has("hold") ? calls.get(text("hold")).guard : null;
      switch (text("do")) {
        case "connect" -> client = Holdfast.connect(options());
        case "acquire" -> acquire(command.list("wants").get(0));
        case "lead" -> client.lead(text("name"), text("value"), it -> work(it, text("name")));
        case "put" -> held.put(text("key"), text("value"));
        case "proclaim" -> held.proclaim(text("value"));
        case "progress" -> held.progress();
        case "close" -> close();
        default -> {
          return ask(held);
        }
      }
      return fields();
    }

    private Map<String, Object> ask(Held held) throws InterruptedException {
      return switch (text("do")) {
        case "once" -> once();
        case "valid" -> fields("valid", held.isValid());
        case "delete" -> fields("result", held.delete(text("key")));
        case "get" ->
            fields(
                "value",
                (held == null ? client.get(text("key")) : held.get(text("key"))).orElse(null));
        case "leader" ->
            client
                .leader(text("name"))
                .map(it -> fields("value", it.value(), "token", it.term()))
                .orElse(fields("value", null, "token", null));
        default -> throw new IllegalArgumentException("unknown command " + command);
      };
    }

    private void close() {
      if (command.has("drain")) {
        client.closeAfter(duration("drain"));
      } else {
        client.close();
      }
    }

    private Options options() {
      var options = new Options().owner(command.has("owner") ? text("owner") : null);
      options.ttl(duration("ttl")).grace(duration("grace")).watchdog(duration("watchdog"));
      return options.timeout(command.has("timeout") ? duration("timeout") : TIMEOUT);
    }

    private void acquire(Json want) throws InterruptedException {
      String name = want.text("name");
      Lock lock =
          switch (want.text("kind")) {
            case "read" -> client.readLock(name);
            case "semaphore" ->
                client.semaphore(name, (int) want.integer("limit"), (int) want.integer("weight"));
            default -> client.lock(name);
          };
      (command.has("wait") ? lock.waitAtMost(duration("wait")) : lock).run(it -> work(it, name));
    }

    private Map<String, Object> once() throws InterruptedException {
      Once once = client.once(text("name"), text("run"));
      once = command.has("attempts") ? once.attempts(command.integer("attempts")) : once;
      once = isSet("unlimited") ? once.unlimitedAttempts() : once;
      once = command.has("wait") ? once.waitAtMost(duration("wait")) : once;
      once = command.has("retention") ? once.retention(duration("retention")) : once;
      once = command.has("retry_pause") ? once.retryPause(duration("retry_pause")) : once;
      Once.Done<Void> done =
          once.run(
              attempt -> {
                if (command.has("detail")) {
                  attempt.setDetail(text("detail"));
                }
                work(attempt, text("name"));
                if (isSet("fail") || attempt.number() < command.integer("fail_until")) {
                  throw new IllegalStateException("the work has failed");
                }
              });
      return fields("ran", done.ran(), "attempt", done.attempt());
    }

    private void work(Held held, String name) throws InterruptedException {
      guard = held;
      var place = Map.of("name", name, "slot", held.slot(), "floor", held.floor());
      var granted = fields("token", held.token(), "places", List.of(place));
      if (held instanceof Attempt attempt) {
        granted.putAll(Map.of("run", attempt.id(), "attempt", attempt.number()));
      }
      emit("granted", granted);
      held.onAsked(ask -> emit("asked", fields("by", ask.by(), "reason", ask.reason())));
      try {
        released.acquire();
        if (command.has("then")) {
          client.lock(text("then")).run(inner -> {});
        }
        if (command.has("then_once")) {
          Once nested = client.once(text("then_once"), "1").retryPause(Duration.ofMinutes(10));
          nested.run(
              inner -> {
                throw new IllegalStateException("the work has failed");
              });
        }
      } catch (InterruptedException stop) {
        emit("cancelled", fields());
        if (isSet("linger")) {
          released.acquireUninterruptibly();
        }
        throw stop;
      } finally {
        emit("stopped", fields("token", held.token()));
      }
    }

    private void emit(String event, Map<String, ?> fields) {
      Driver.emit(text("id"), event, fields);
    }

    private String text(String name) {
      return command.text(name);
    }

    private boolean isSet(String name) {
      return "true".equals(text(name));
    }

    private Duration duration(String name) {
      return command.has(name) ? Duration.ofNanos(Math.round(command.number(name) * 1e9)) : null;
    }
  }

  private static final class Log extends Handler {
    @Override
    public void publish(LogRecord event) {
      String name = event.getLoggerName().substring(EVENTS.getName().length() + 1);
      emit("log", name, fields("text", event.getMessage()));
    }

    @Override
    public void flush() {
      OUT.flush();
    }

    @Override
    public void close() {
      flush();
    }
  }
}
