package holdfast.client;

import java.net.URI;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * Decides which cluster is the client's. One foreign member costs no lock. The cluster counts as
 * replaced when most addresses have named the same other one for a while.
 */
final class Identity {
  private static final int MIN_ANSWERS = 4;
  private static final double MIN_SECONDS = 8;

  /** A longer gap ends a streak, because the old cluster may have answered meanwhile. */
  private static final double MAX_GAP = 4;

  /** The longest pause during an inquiry, or a proxy could hide the old cluster by chance. */
  static final double INQUIRY_PAUSE = 0.5;

  /** A hold belongs to the home of its grant. Each replacement makes a new one. */
  record Home(String name, int generation) {}

  enum News {
    NONE,
    STRAY,
    REPLACED
  }

  /** The answers in a row in which an address has named one other cluster. */
  private record Streak(String name, int answers, double since, double latest) {
    boolean proves(String other) {
      return name.equals(other) && answers >= MIN_ANSWERS && latest - since >= MIN_SECONDS;
    }
  }

  private final Map<URI, Streak> streaks = new HashMap<>();
  private volatile Home home;
  private volatile double homeSeenAt = Clock.LONG_AGO;
  private volatile boolean hasStray;
  private volatile boolean isInquiring;
  private volatile boolean isAttached;

  /** Null until a census has settled it. */
  Home home() {
    return home;
  }

  void settle(String name) {
    home = new Home(name, 0);
  }

  /** Whether an endpoint has lately named another cluster. */
  boolean hasStray() {
    return hasStray;
  }

  /** Whether most endpoints have lately named only other clusters. */
  boolean isInquiring() {
    return isInquiring;
  }

  /** A session that is attached proves that its cluster exists. */
  void noteAttached(boolean isAttachedNow) {
    isAttached = isAttachedNow;
  }

  void served(double now) {
    homeSeenAt = now;
    if (hasStray) {
      forget();
    }
  }

  /** Notes the cluster that one of the endpoints has named. An error has an empty name. */
  synchronized News observe(URI endpoint, String name, List<URI> endpoints, double now) {
    News news = note(endpoint, name, now);
    streaks.keySet().retainAll(endpoints);
    hasStray = !streaks.isEmpty();
    isInquiring = streaks.size() > endpoints.size() / 2 && !isAttached;
    long proofs = streaks.values().stream().filter(it -> it.proves(name)).count();
    if (proofs <= endpoints.size() / 2 || isAttached) {
      return news;
    }
    // While both clusters answer, other clients may still take locks in the old one.
    boolean follows = now - homeSeenAt >= MIN_SECONDS;
    home = new Home(follows ? name : home.name, home.generation + 1);
    forget();
    return News.REPLACED;
  }

  private News note(URI endpoint, String name, double now) {
    if (name.equals(home.name)) {
      homeSeenAt = now;
    }
    Streak before = streaks.remove(endpoint);
    if (name.isEmpty() || name.equals(home.name)) {
      return News.NONE;
    }
    boolean isKnown = before != null && before.name.equals(name);
    boolean continues = isKnown && now - before.latest <= MAX_GAP && !isAttached;
    streaks.put(
        endpoint,
        continues
            ? new Streak(name, before.answers + 1, before.since, now)
            : new Streak(name, 1, now, now));
    return isKnown ? News.NONE : News.STRAY;
  }

  private synchronized void forget() {
    streaks.clear();
    hasStray = false;
    isInquiring = false;
  }
}
