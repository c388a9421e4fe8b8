package holdfast.client;

import static java.util.stream.Collectors.joining;

import holdfast.client.HoldfastException.PermissionDenied;
import holdfast.client.HoldfastException.Refused;
import holdfast.client.HoldfastException.Unsupported;
import holdfast.client.Request.Route;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeSet;

/** Reads and writes keys. The calls are fenced by the hold, unless that is null. */
record Keys(Core core, Hold hold) {
  /** An error names at most so many keys. */
  private static final int MAX_NAMED = 8;

  /** The first key with a prefix, and the end of their range. */
  static Map<String, Object> span(String prefix) {
    byte[] start = Utf8.encodeKey(prefix);
    int length = start.length;
    while (length > 0 && start[length - 1] == (byte) 0xff) {
      length--;
    }
    byte[] end = length == 0 ? new byte[1] : Arrays.copyOf(start, length);
    if (length > 0) {
      end[length - 1]++;
    }
    return Map.of("key", start.length == 0 ? new byte[1] : start, "range_end", end);
  }

  /** Returns the body of a success. A denial names the right that the call needs. */
  static Json success(Answer answer, String right, Collection<String> keys) {
    if (answer.isDenied()) {
      throw denial(answer, right, keys);
    }
    return answer.success();
  }

  static PermissionDenied denial(Answer answer, String right, Collection<String> keys) {
    String named = keys.stream().limit(MAX_NAMED).map(it -> '"' + it + '"').collect(joining(", "));
    String rest = keys.size() > MAX_NAMED ? " and others" : "";
    return new PermissionDenied(
        answer.message() + ": the user needs " + right + " " + named + rest);
  }

  Optional<String> get(String key) throws InterruptedException {
    return getBytes(key).map(it -> Utf8.decode(it, "the value of \"" + key + "\"", "getBytes"));
  }

  Optional<byte[]> getBytes(String key) throws InterruptedException {
    // A plain range cannot be fenced.
    Answer answer = read(new Request(Route.TXN, Map.of("success", List.of(range(key)))));
    return success(answer, "read on the key", List.of(key)).list("responses").stream()
        .flatMap(it -> it.get("response_range").list("kvs").stream())
        .findFirst()
        .map(it -> it.bytes("value"));
  }

  void put(String key, byte[] value) throws InterruptedException {
    var request = new Request(Route.PUT, Map.of("key", key(key), "value", value));
    success(write(request, List.of(key)), "write on the key", List.of(key));
  }

  boolean delete(String key) throws InterruptedException {
    Answer answer = write(new Request(Route.DELETE, Map.of("key", key(key))), List.of(key));
    return success(answer, "write on the key", List.of(key)).integer("deleted") > 0;
  }

  long deletePrefix(String prefix, boolean force) throws InterruptedException {
    Utf8.requireKey("the prefix", prefix);
    var request = new Request(force ? Route.DELETE : Route.GUARDED_DELETE, span(prefix));
    Answer answer = write(request, core.publisher.keysUnder(prefix));
    if (!force && answer.status() != 200 && !answer.isAlarm()) {
      String text = answer.message() + "; forceDeletePrefix deletes without that check";
      HoldfastException failure = answer.toException();
      if (failure instanceof Refused) {
        throw failure instanceof Unsupported ? new Unsupported(text) : new Refused(text);
      }
    }
    return success(answer, "write on the prefix", List.of(prefix)).integer("deleted");
  }

  /** In both maps, an empty value stands for no key. */
  boolean transact(Map<String, Optional<Bytes>> changes, Map<String, Optional<Bytes>> expected)
      throws InterruptedException {
    var conditions = new ArrayList<Map<String, ?>>();
    expected.forEach((key, value) -> conditions.add(condition(key, value)));
    var steps = new ArrayList<Map<String, ?>>();
    changes.forEach((key, value) -> steps.add(change(key, value)));
    if (changes.isEmpty()) {
      // The reads make even a transaction without changes linearizable.
      expected.keySet().forEach(key -> steps.add(range(key)));
    }
    var request = new Request(Route.TXN, Map.of("compare", conditions, "success", steps));
    Answer answer = changes.isEmpty() ? read(request) : write(request, changes.keySet());
    var touched = new TreeSet<>(changes.keySet());
    touched.addAll(expected.keySet());
    return success(answer, "readwrite on the keys", touched).isSet("succeeded");
  }

  void proclaim(byte[] value) throws InterruptedException {
    Hold.Place place = hold.places().get(0);
    String name = place.want().name();
    Settings.require(place.want().limit() == 1, "\"" + name + "\" is not held exclusively");
    var fields = Map.of("key", place.key(), "value", value, "ignore_lease", true);
    Answer answer = write(new Request(Route.PUT, fields), List.of());
    success(answer, "readwrite on the prefix", List.of(name + "/"));
  }

  static byte[] key(String key) {
    return Utf8.requireKey("the key", key);
  }

  private static Map<String, ?> range(String key) {
    return Map.of("request_range", Map.of("key", key(key)));
  }

  private static Map<String, ?> condition(String key, Optional<Bytes> value) {
    return value.isPresent()
        ? Map.of("key", key(key), "target", "VALUE", "value", value.get().toArray())
        : Map.of("key", key(key), "target", "CREATE", "create_revision", 0);
  }

  private static Map<String, ?> change(String key, Optional<Bytes> value) {
    return value.isPresent()
        ? Map.of("request_put", Map.of("key", key(key), "value", value.get().toArray()))
        : Map.of("request_delete_range", Map.of("key", key(key)));
  }

  private Answer read(Request request) throws InterruptedException {
    return checked(core.calls.make(fenced(request), core.deadline(), this::check));
  }

  private Answer write(Request request, Collection<String> keys) throws InterruptedException {
    check();
    double deadline = core.deadline();
    return checked(
        core.publisher.overwrite(
            keys,
            request.route(),
            deadline,
            () -> core.writer.write(fenced(request), deadline, this::check)));
  }

  private Answer checked(Answer answer) {
    if (hold != null && answer.isStale()) {
      hold.revoke("the cluster has refused its token");
      hold.reasonToStop();
    } else if (hold != null
        && answer.status() == 200
        && !String.valueOf(hold.places().size())
            .equals(answer.metadata("holdfast-fence-checked"))) {
      throw new Unsupported(
          "the call was performed without its fence: let the proxy pass all headers");
    }
    return answer;
  }

  private void check() {
    if (hold == null) {
      core.requireRunning();
    } else {
      hold.requireHeld();
    }
  }

  /** It names the hold's own cluster, because another may have given its token to others. */
  private Request fenced(Request request) {
    if (hold == null) {
      return request;
    }
    var headers = new HashMap<String, List<String>>();
    headers.put(Request.CLUSTER, List.of(hold.home.name()));
    for (Hold.Place place : hold.places()) {
      byte[] fence = Utf8.encodeKey(place.want().name() + "=" + hold.token);
      String header = place.want().limit() > 1 ? "holdfast-fence-shared-bin" : "holdfast-fence-bin";
      headers
          .computeIfAbsent(header, it -> new ArrayList<>())
          .add(Base64.getEncoder().encodeToString(fence));
    }
    return request.with(headers);
  }
}
