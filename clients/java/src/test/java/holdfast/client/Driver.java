package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.function.BiConsumer;
import java.util.function.Consumer;
import java.util.function.DoubleSupplier;
import java.util.logging.Handler;
import java.util.logging.Level;
import java.util.logging.LogRecord;
import java.util.logging.Logger;

/**
 * The driver of tests/clients, whose README describes its protocol. It uses the public API, except
 * for Json and to give its client a clock and a defect.
 */
final class Driver {
  /** The suite runs on busy machines. */
  private static final Duration TIMEOUT = Duration.ofSeconds(30);

  private static final Duration WARM_UP = Duration.ofSeconds(10);
  private static final double SUSPENDED =
      Double.parseDouble(System.getenv().getOrDefault("HOLDFAST_DRIVER_SUSPENDED", "0"));
  private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);
  private static final Logger EVENTS = Logger.getLogger("holdfast.client");

  /** They end before the next command is read. */
  private static final Set<String> IMMEDIATE =
      Set.of("connect", "jump", "valid", "progress", "status", "set_endpoints", "set_login");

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
          Map.entry(HoldfastException.Exhausted.class, "exhausted"),
          Map.entry(HoldfastException.Unrecorded.class, "unrecorded"),
          Map.entry(HoldfastException.Closed.class, "closed"),
          Map.entry(HoldfastException.StillHeld.class, "held"),
          Map.entry(InterruptedException.class, "cancelled"));

  private final Map<String, Command> commands = new ConcurrentHashMap<>();
  private final Log log = new Log();
  private volatile Holdfast client;
  private volatile double jumped;

  public static void main(String[] arguments) throws IOException {
    var driver = new Driver();
    EVENTS.setUseParentHandlers(false);
    EVENTS.setLevel(Level.ALL);
    EVENTS.addHandler(driver.log);
    var lines = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    for (String line = lines.readLine(); line != null; line = lines.readLine()) {
      driver.dispatch(Json.parse(line));
    }
    System.exit(0);
  }

  private void dispatch(Json json) {
    switch (json.text("do")) {
      case "release" -> commands.get(json.text("id")).release();
      case "cancel" -> commands.get(json.text("id")).thread.interrupt();
      default -> {
        var command = new Command(json);
        commands.put(json.text("id"), command);
        if (IMMEDIATE.contains(json.text("do"))) {
          command.run();
        } else {
          command.thread.start();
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

  private static void onLock(Json hook, LockEvent event) {
    boolean isUnlabelled = event.phase() == LockEvent.Phase.REQUESTED && event.label().isEmpty();
    if (isUnlabelled && hook.has("label")) {
      event.setLabel(hook.text("label"));
    }
    var shown = fields("phase", lower(event.phase()), "names", event.names());
    shown.put("kind", lower(event.kind()));
    shown.put("label", event.label());
    shown.put("waited", event.waited().toNanos() / 1e9);
    shown.put("held", event.held().toNanos() / 1e9);
    shown.put("outcome", event.outcome().map(Driver::lower).orElse(null));
    shown.put("token", event.token().isPresent() ? event.token().getAsLong() : null);
    shown.put("obstacle", event.obstacle().map(Driver::obstacle).orElse(null));
    emit("hook", "hook", shown);
    if (hook.has("sleep")) {
      Threads.uninterruptibly(
          () -> {
            Thread.sleep(Math.round(hook.number("sleep") * 1000));
            return null;
          });
    }
    if (hook.isSet("fail")) {
      throw new IllegalStateException("the hook has failed");
    }
  }

  private static Map<String, Object> obstacle(LockEvent.Obstacle obstacle) {
    HoldfastException.Busy.Holder holder = obstacle.holder();
    return fields(
        "name",
        obstacle.name(),
        "owner",
        holder.owner(),
        "label",
        holder.label(),
        "token",
        holder.token());
  }

  private static String lower(Enum<?> constant) {
    return constant.name().toLowerCase(Locale.ROOT);
  }

  private static void hang() {
    Threads.uninterruptibly(
        () -> {
          new CountDownLatch(1).await();
          return null;
        });
  }

  private final class Command {
    final Thread thread = new Thread(this::run);
    private final Json json;

    /** Each running work has one. */
    private final Set<CountDownLatch> working = ConcurrentHashMap.newKeySet();

    private boolean isReleasedEarly;
    private volatile Held guard;

    Command(Json json) {
      this.json = json;
    }

    synchronized void release() {
      isReleasedEarly = working.isEmpty();
      working.forEach(CountDownLatch::countDown);
    }

    private synchronized CountDownLatch beginWork() {
      var released = new CountDownLatch(isReleasedEarly ? 0 : 1);
      isReleasedEarly = false;
      working.add(released);
      return released;
    }

    private void run() {
      Map<String, Object> done;
      try {
        done = perform(json.has("hold") ? commands.get(text("hold")).guard : null);
      } catch (InterruptedException | RuntimeException failure) {
        String message = failure.getMessage() == null ? failure.toString() : failure.getMessage();
        done =
            fields("error", ERRORS.getOrDefault(failure.getClass(), "other"), "message", message);
        if (failure instanceof HoldfastException.Busy busy) {
          done.put("holder_label", busy.holder().map(it -> it.label()).orElse(null));
        }
      }
      emit("done", done);
    }

    private Map<String, Object> perform(Held held) throws InterruptedException {
      switch (text("do")) {
        case "connect" -> connect();
        case "jump" -> jumped += json.number("seconds");
        case "block" -> pause("seconds");
        case "set_endpoints" -> client.setEndpoints(text("value"));
        case "set_login" -> client.setLogin(text("name"), text("value"));
        case "acquire" -> acquire();
        case "lead" -> client.lead(text("name"), value(), text("label"), this::work);
        case "shards" ->
            client
                .shards(text("name"), (int) json.integer("count"))
                .member(text("member"))
                .label(text("label"))
                .run(this::work);
        case "group" -> group();
        case "observe" -> observe();
        case "watch" -> watch();
        case "view" -> view();
        case "put" -> put(held);
        case "publish" -> client.publish(text("key"), value());
        case "proclaim" -> held.proclaim(value());
        case "downgrade" -> held.downgrade();
        case "progress" -> held.progress();
        case "wait_released" -> awaitRelease(held);
        case "close" -> close();
        default -> {
          return ask(held);
        }
      }
      return fields();
    }

    private Map<String, Object> ask(Held held) throws InterruptedException {
      String key = text("key");
      return switch (text("do")) {
        case "once" -> once();
        case "valid" -> fields("valid", held.isValid());
        case "status" -> fields("result", client.status().connected());
        case "get" -> fields("value", get(held).orElse(null));
        case "delete" -> fields("result", held == null ? client.delete(key) : held.delete(key));
        case "delete_prefix" ->
            fields(
                "result",
                json.isSet("force") ? client.forceDeletePrefix(key) : client.deletePrefix(key));
        case "compare_and_swap" -> fields("result", compareAndSwap(held));
        case "transact" -> fields("result", transact(held));
        case "list" -> state(client.list(key));
        case "members" -> fields("result", client.members(text("name")));
        case "queue" -> {
          Holdfast.Queue queue = client.queue(text("name"));
          yield fields("holders", owners(queue.holders()), "waiters", owners(queue.waiters()));
        }
        case "leader" -> leader(client.leader(text("name")));
        default -> throw new IllegalArgumentException("unknown command " + json);
      };
    }

    private void connect() throws InterruptedException {
      var options = new Options().owner(optional("owner"));
      options.ttl(duration("ttl")).grace(duration("grace")).watchdog(duration("watchdog"));
      options.timeout(json.has("timeout") ? duration("timeout") : TIMEOUT);
      options.onLock(json.has("hook") ? event -> onLock(json.get("hook"), event) : null);
      String name = System.getenv().getOrDefault("HOLDFAST_CLIENT_DEFECT", "none");
      Defect defect = Defect.valueOf(name.toUpperCase(Locale.ROOT).replace('-', '_'));
      DoubleSupplier shifted = () -> System.nanoTime() / 1e9 + jumped;
      var settings = new Settings(options, System.getenv());
      log.blocks = json.isSet("blocks");
      client = new Holdfast(Core.start(Context.of(settings, new Clock(shifted), defect)));
      // A cold JVM on a busy machine must not use up the time of the first call.
      long until = System.nanoTime() + WARM_UP.toNanos();
      while (client.status().cluster().isEmpty()
          && client.status().trouble().orElse("").startsWith("no response")
          && System.nanoTime() < until) {
        Thread.sleep(20);
      }
    }

    private void close() {
      if (json.has("drain")) {
        client.closeAfter(duration("drain"));
      } else {
        client.close();
      }
    }

    private void acquire() throws InterruptedException {
      Lock lock = client.all(json.list("wants").stream().map(this::lock).toArray(Lock[]::new));
      lock = lock.label(text("label")).value(value());
      (json.has("wait") ? lock.waitAtMost(duration("wait")) : lock).run(this::work);
    }

    private Lock lock(Json want) {
      String name = want.text("name");
      return switch (want.text("kind")) {
        case "read" -> client.readLock(name);
        case "semaphore" ->
            client.semaphore(name, (int) want.integer("limit"), (int) want.integer("weight"));
        default -> client.lock(name);
      };
    }

    private Map<String, Object> once() throws InterruptedException {
      Once once = client.once(text("name"), text("run")).label(text("label"));
      once = json.has("attempts") ? once.attempts(json.integer("attempts")) : once;
      once = json.isSet("unlimited") ? once.unlimitedAttempts() : once;
      once = json.has("wait") ? once.waitAtMost(duration("wait")) : once;
      once = json.has("retention") ? once.retention(duration("retention")) : once;
      once = json.has("retry_pause") ? once.retryPause(duration("retry_pause")) : once;
      Once.Done<Void> done =
          once.run(
              attempt -> {
                attempt.setDetail(optional("detail"));
                work(attempt);
                if (json.isSet("fail") || attempt.number() < json.integer("fail_until")) {
                  throw new IllegalStateException("the work has failed");
                }
              });
      return fields("ran", done.ran(), "attempt", done.attempt());
    }

    private void work(Held held) throws InterruptedException {
      guard = held;
      CountDownLatch released = beginWork();
      var common = fields("token", held.token());
      if (held instanceof Shard shard) {
        common.put("shard", shard.number());
      } else if (held instanceof Attempt attempt) {
        common.putAll(Map.of("run", attempt.id(), "attempt", attempt.number()));
      }
      if (json.isSet("abort")) {
        held.onLost(
            () -> {
              emit("aborted", fields());
              hang();
            });
      }
      var granted = new HashMap<>(common);
      granted.put("places", held.places().entrySet().stream().map(this::place).toList());
      emit("granted", granted);
      held.onAsked(ask -> emit("asked", fields("by", ask.by(), "reason", ask.reason())));
      try {
        released.await();
        takeLastSteps(held);
      } catch (InterruptedException stop) {
        emit("cancelled", common);
        if (json.isSet("linger")) {
          Threads.uninterruptibly(
              () -> {
                released.await();
                return null;
              });
        }
        throw stop;
      } finally {
        working.remove(released);
        emit("stopped", common);
      }
    }

    private void takeLastSteps(Held held) throws InterruptedException {
      if (json.has("then")) {
        client.lock(text("then")).run(inner -> {});
      }
      if (json.has("then_put")) {
        held.put(text("then_put"), "v");
      }
      if (json.has("then_once")) {
        Once nested = client.once(text("then_once"), "1").retryPause(Duration.ofMinutes(10));
        nested.run(
            inner -> {
              throw new IllegalStateException("the work has failed");
            });
      }
    }

    private Map<String, Object> place(Map.Entry<String, Held.Place> named) {
      Held.Place place = named.getValue();
      return fields("name", named.getKey(), "slot", place.slot(), "floor", place.floor());
    }

    private void awaitRelease(Held held) throws InterruptedException {
      try {
        held.released().get();
      } catch (ExecutionException failure) {
        throw (RuntimeException) failure.getCause();
      }
    }

    private Optional<String> get(Held held) throws InterruptedException {
      String key = text("key");
      if (json.isSet("hex")) {
        return (held == null ? client.getBytes(key) : held.getBytes(key))
            .map(HexFormat.of()::formatHex);
      }
      return held == null ? client.get(key) : held.get(key);
    }

    private void put(Held held) throws InterruptedException {
      if (held == null) {
        client.put(text("key"), value());
      } else {
        held.put(text("key"), value());
      }
    }

    private boolean compareAndSwap(Held held) throws InterruptedException {
      return held == null
          ? client.compareAndSwap(text("key"), optional("expected"), optional("value"))
          : held.compareAndSwap(text("key"), optional("expected"), optional("value"));
    }

    private boolean transact(Held held) throws InterruptedException {
      Transaction transaction = held == null ? client.transaction() : held.transaction();
      forEach("changes", transaction::put, transaction::delete);
      forEach("expect", transaction::expect, transaction::expectAbsent);
      return transaction.commit();
    }

    private void forEach(String name, BiConsumer<String, String> present, Consumer<String> absent) {
      if (json.get(name).value() instanceof Map<?, ?> pairs) {
        pairs.forEach(
            (key, value) -> {
              if (value == null) {
                absent.accept((String) key);
              } else {
                present.accept((String) key, (String) value);
              }
            });
      }
    }

    private void group() throws InterruptedException {
      try (Group group = client.group(text("name"), text("member"))) {
        for (List<String> members = group.members(); ; members = group.next(members)) {
          emit("members", fields("members", members));
        }
      }
    }

    private void observe() throws InterruptedException {
      try (var leaders = client.observe(text("name"))) {
        while (true) {
          emit("leader", leader(leaders.next()));
        }
      }
    }

    private void watch() throws InterruptedException {
      try (var updates = client.watch(text("key"))) {
        for (boolean isFirst = true; ; isFirst = false) {
          Watch.Update update = updates.next();
          Map<String, Object> event = state(update.values());
          if (!json.isSet("quiet")) {
            var changes = new HashMap<String, Object>();
            update
                .changes()
                .forEach((key, it) -> changes.put(key, it.map(this::shown).orElse(null)));
            event.put("changes", changes);
          }
          event.putAll(Map.of("revision", update.revision(), "stale", update.stale()));
          emit("update", event);
          if (isFirst) {
            pause("seconds");
          }
        }
      }
    }

    private void view() throws InterruptedException {
      String prefix = text("key");
      try (View view =
          json.has("wait") ? client.view(prefix, duration("wait")) : client.view(prefix)) {
        Object first = view.snapshot().values();
        long began = System.nanoTime();
        int copies = 0;
        for (long read = 0; read < json.integer("count"); read++) {
          copies += view.snapshot().values() == first ? 0 : 1;
        }
        emit("loaded", fields("copies", copies, "seconds", (System.nanoTime() - began) / 1e9));
        for (View.Snapshot snapshot = view.next(null); ; snapshot = view.next(snapshot)) {
          pause("seconds");
          Map<String, Object> event = state(snapshot.values());
          event.putAll(Map.of("revision", snapshot.revision(), "stale", snapshot.stale()));
          emit("update", event);
        }
      }
    }

    private Map<String, Object> state(Map<String, Bytes> values) {
      if (json.isSet("quiet")) {
        return fields("count", values.size(), "values", null);
      }
      var texts = new HashMap<String, String>();
      values.forEach((key, value) -> texts.put(key, shown(value)));
      return fields("count", values.size(), "values", texts);
    }

    private Map<String, Object> leader(Optional<Holdfast.Leader> leader) {
      return leader
          .map(it -> fields("value", shown(Bytes.of(it.bytes())), "token", it.term()))
          .orElse(fields("value", null, "token", null));
    }

    private List<String> owners(List<Holdfast.Contender> contenders) {
      return contenders.stream().map(Holdfast.Contender::owner).toList();
    }

    private String shown(Bytes value) {
      return json.isSet("hex") ? HexFormat.of().formatHex(value.toArray()) : value.text();
    }

    private byte[] value() {
      return json.isSet("hex")
          ? HexFormat.of().parseHex(text("value"))
          : Bytes.of(text("value")).toArray();
    }

    private void pause(String name) throws InterruptedException {
      Thread.sleep(Math.round(json.number(name) * 1000));
    }

    private void emit(String event, Map<String, ?> fields) {
      Driver.emit(text("id"), event, fields);
    }

    private String text(String name) {
      return json.text(name);
    }

    private String optional(String name) {
      return json.has(name) ? text(name) : null;
    }

    private Duration duration(String name) {
      return json.has(name) ? Duration.ofNanos(Math.round(json.number(name) * 1e9)) : null;
    }
  }

  private static final class Log extends Handler {
    volatile boolean blocks;

    @Override
    public void publish(LogRecord event) {
      String name = event.getLoggerName().substring(EVENTS.getName().length() + 1);
      emit("log", name, fields("text", event.getMessage()));
      if (blocks) {
        hang();
      }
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
