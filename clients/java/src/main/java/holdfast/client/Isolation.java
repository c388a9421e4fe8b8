package holdfast.client;

import java.net.URI;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Keeps the clients of this JVM from real clusters while an isolated {@link TestMember} runs. It
 * does nothing otherwise.
 */
final class Isolation {
  /** The members that run, with whether they isolate. */
  private static final Map<URI, Boolean> MEMBERS = new ConcurrentHashMap<>();

  private static final Set<Core> CLIENTS = ConcurrentHashMap.newKeySet();

  private Isolation() {}

  static void opened(Core client) {
    CLIENTS.add(client);
  }

  static void closed(Core client) {
    CLIENTS.remove(client);
  }

  /** Throws if it isolates, and a client of another cluster is open. */
  static void add(URI member, boolean isolates) {
    MEMBERS.put(member, isolates);
    boolean hasOutsider =
        CLIENTS.stream().anyMatch(it -> !it.holds.isClosing() && !areMembers(it.cluster.endpoints));
    if (isolates && hasOutsider) {
      remove(member);
      throw new IllegalStateException(
          "a client of another cluster is open: close it, and connect after startIsolated");
    }
  }

  static void remove(URI member) {
    MEMBERS.remove(member);
  }

  /** The settings of a new client. */
  static Settings settings(Options options) {
    if (!MEMBERS.containsValue(true)) {
      return new Settings(options, System.getenv());
    }
    // The files and the login of production may be missing here.
    boolean isExplicit =
        options.endpoints != null
            && options.endpoints.stream()
                .allMatch(
                    it -> MEMBERS.keySet().stream().anyMatch(known -> known.toString().equals(it)));
    String endpoint = isExplicit ? String.join(",", options.endpoints) : sole().toString();
    return new Settings(options.forTestMember(endpoint), Map.of());
  }

  /** The new endpoints of a client. */
  static List<URI> adapt(Settings settings, List<String> given) {
    List<URI> endpoints = settings.endpoints(given);
    return MEMBERS.containsValue(true) && !areMembers(endpoints) ? List.of(sole()) : endpoints;
  }

  private static boolean areMembers(List<URI> endpoints) {
    return MEMBERS.keySet().containsAll(endpoints);
  }

  private static URI sole() {
    List<URI> isolating =
        MEMBERS.entrySet().stream().filter(Map.Entry::getValue).map(Map.Entry::getKey).toList();
    Settings.require(
        isolating.size() == 1,
        "several isolated test members run, so a client must have the endpoint of one");
    return isolating.get(0);
  }
}
