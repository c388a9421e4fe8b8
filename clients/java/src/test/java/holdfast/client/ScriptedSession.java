package holdfast.client;

import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;

/** The members' side of one session. It grants each name that is not among the busy ones. */
final class ScriptedSession {
  static final Map<String, ?> HOLDER = Map.of("owner", "web:7", "token", "42", "label", "order 7");

  final Set<String> busy = ConcurrentHashMap.newKeySet();

  /** It runs before each grant is sent. */
  volatile Runnable beforeGrant = () -> {};

  /** The requests that have places, by their ids, which are also their tokens. */
  private final Map<Long, Json> places = new LinkedHashMap<>();

  private final List<String> left = new ArrayList<>();
  private BlockingQueue<Map<String, ?>> responses;
  private int channel;
  private long offset;

  /** The first names of the requests that have places. */
  synchronized List<String> names() {
    return places.values().stream().map(ScriptedSession::name).toList();
  }

  /** The labels of the same requests. */
  synchronized List<String> labels() {
    return places.values().stream().map(it -> it.text("label")).toList();
  }

  /** The first names of those that have left. */
  synchronized List<String> left() {
    return List.copyOf(left);
  }

  /** Grants the name to all its waiters. */
  synchronized void free(String name) {
    busy.remove(name);
    places.values().stream().filter(it -> name(it).equals(name)).forEach(this::report);
  }

  synchronized void takeAway(String name) {
    places.forEach(
        (id, enter) -> {
          if (name(enter).equals(name)) {
            respond("lost", Map.of("id", id, "cause", "FORCED", "reason", "taken away"));
          }
        });
  }

  /** Reports that the holders of the name keep another client waiting. */
  synchronized void complain(String name) {
    places.forEach(
        (id, enter) -> {
          if (name(enter).equals(name)) {
            respond(
                "blocking",
                Map.of(
                    "id",
                    id,
                    "name",
                    Utf8.encode(name),
                    "waited_ms",
                    12_000,
                    "waiting",
                    1,
                    "waiter",
                    HOLDER));
          }
        });
  }

  Answer listen(Connection.Listener listener) throws InterruptedException {
    BlockingQueue<Map<String, ?>> own = new LinkedBlockingQueue<>();
    String id = attach(own);
    while (true) {
      listener.message(Scene.json(Map.of("channel", id, "responses", List.of(own.take()))));
    }
  }

  /** Returns the response to a Send. */
  synchronized Map<String, ?> receive(Json send) {
    List<Json> commands = send.list("commands");
    if (send.text("channel").equals(String.valueOf(channel))) {
      commands.stream().skip(offset - send.integer("offset")).forEach(this::apply);
    }
    return Map.of();
  }

  private synchronized String attach(BlockingQueue<Map<String, ?>> own) {
    responses = own;
    offset = 0;
    channel++;
    places.values().forEach(this::report);
    respond("attached", Map.of("lease", "7", "ttl_seconds", Scene.TTL));
    return String.valueOf(channel);
  }

  private void apply(Json command) {
    offset++;
    if (command.has("ping")) {
      respond("renewed", Map.of("ping_id", command.get("ping").integer("id")));
    } else if (command.has("close")) {
      respond("closed", Map.of());
    } else if (command.has("explain")) {
      long id = command.get("explain").integer("id");
      respond("explained", obstacle(id, name(places.get(id))));
    } else if (command.has("leave")) {
      long id = command.get("leave").integer("id");
      left.add(name(places.remove(id)));
      respond("left", Map.of("id", id));
    } else if (command.get("enter").isSet("only_if_free") && isBusy(command.get("enter"))) {
      respond("busy", obstacle(command.get("enter").integer("id"), name(command.get("enter"))));
    } else {
      places.put(command.get("enter").integer("id"), command.get("enter"));
      report(command.get("enter"));
    }
  }

  private void report(Json enter) {
    long id = enter.integer("id");
    if (isBusy(enter) && enter.isSet("explain")) {
      respond("queued", Map.of("id", id, "token", id, "obstacle", obstacle(id, name(enter))));
    } else if (isBusy(enter)) {
      respond("queued", Map.of("id", id, "token", id));
    } else {
      beforeGrant.run();
      respond("granted", Map.of("id", id, "token", id, "places", enter.get("wants").value()));
    }
  }

  private boolean isBusy(Json enter) {
    return busy.contains(name(enter));
  }

  private void respond(String kind, Map<String, ?> fields) {
    responses.add(Map.of(kind, fields));
  }

  private static Map<String, ?> obstacle(long id, String name) {
    return Map.of("id", id, "name", Utf8.encode(name), "holder", HOLDER);
  }

  private static String name(Json enter) {
    return enter.list("wants").get(0).name("name");
  }
}
