package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.client.HoldfastException.LockLost;
import holdfast.client.HoldfastException.StaleToken;
import holdfast.client.HoldfastException.Unsupported;
import holdfast.client.Request.Route;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/** The calls on keys and elections. They are fenced by the hold, unless that is null. */
record Keys(Core core, Hold hold) {
  Optional<String> get(String key) throws InterruptedException {
    var read = Map.of("request_range", Map.of("key", bytes(key)));
    Json answer = call(Route.GET, Map.of("success", List.of(read)));
    List<Json> pairs = answer.list("responses").get(0).get("response_range").list("kvs");
    return pairs.stream().findFirst().map(it -> it.base64("value"));
  }

  void put(String key, String value) throws InterruptedException {
    call(Route.PUT, Map.of("key", bytes(key), "value", bytes(value)));
  }

  boolean delete(String key) throws InterruptedException {
    return call(Route.DELETE, Map.of("key", bytes(key))).integer("deleted") > 0;
  }

  void proclaim(String value) throws InterruptedException {
    Settings.require(!hold.isShared, hold.name + " is not held exclusively");
    call(
        Route.PROCLAIM,
        Map.of("name", bytes(hold.name), "term", hold.grant.text("token"), "value", bytes(value)));
  }

  Optional<Holdfast.Leader> leader(String name) throws InterruptedException {
    Json answer = call(Route.CANDIDATES, Map.of("name", bytes(name)));
    Json leader = answer.get("leader");
    Json place = leader.get("place");
    return answer.has("leader")
        ? Optional.of(
            new Holdfast.Leader(
                leader.base64("value"), place.integer("token"), place.text("owner")))
        : Optional.empty();
  }

  private Json call(Route route, Map<String, ?> fields) throws InterruptedException {
    // The term is the fence of a proclamation.
    boolean isFenced = hold != null && route != Route.PROCLAIM;
    var request = new Request(route, Json.write(fields), isFenced ? fence() : Map.of(), 0);
    Answer answer = core.calls.make(request, core.deadline(), this::check);
    if (hold != null && answer.status() != 200 && answer.toException() instanceof StaleToken) {
      hold.lease.revoke("the cluster has refused its token");
      hold.reasonToStop();
    }
    if (isFenced && answer.status() == 200 && !answer.isFenceChecked()) {
      throw new Unsupported(
          "the call was performed without its fence: let the proxy pass all headers");
    }
    return answer.success();
  }

  private void check() {
    if (hold == null) {
      core.requireRunning();
      return;
    }
    hold.requireHome();
    if (!hold.lease.mayWrite(core.clock.now())) {
      throw new LockLost("the lock " + hold.name + " is released or lost");
    }
  }

  private Map<String, String> fence() {
    String value =
        Base64.getEncoder().encodeToString(bytes(hold.name + "=" + hold.grant.text("token")));
    return Map.of(hold.isShared ? "holdfast-fence-shared-bin" : "holdfast-fence-bin", value);
  }

  private static byte[] bytes(String text) {
    Settings.require(
        UTF_8.newEncoder().canEncode(text), "a key or value has half a surrogate pair");
    return text.getBytes(UTF_8);
  }
}
