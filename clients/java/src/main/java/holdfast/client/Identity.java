package holdfast.client;

import java.util.Arrays;
import java.util.Objects;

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

  private final Streak[] streaks;
  private Home home;
  private double homeSeenAt = Clock.LONG_AGO;

  Identity(String name, int addresses) {
    home = new Home(name, 0);
    streaks = new Streak[addresses];
  }

  synchronized Home home() {
    return home;
  }

  /** Whether most addresses have lately named only other clusters. */
  synchronized boolean isInquiring() {
    return Arrays.stream(streaks).filter(Objects::nonNull).count() > streaks.length / 2;
  }

  synchronized void served(double now) {
    Arrays.fill(streaks, null);
    homeSeenAt = now;
  }

  /** Notes the cluster that an address has named. An error has an empty name. */
  synchronized News observe(int address, String name, double now) {
    if (name.equals(home.name)) {
      homeSeenAt = now;
    }
    if (name.isEmpty() || name.equals(home.name)) {
      streaks[address] = null;
      return News.NONE;
    }
    Streak before = streaks[address];
    if (before == null || !before.name.equals(name)) {
      streaks[address] = new Streak(name, 1, now, now);
      return News.STRAY;
    }
    if (now - before.latest > MAX_GAP) {
      streaks[address] = new Streak(name, 1, now, now);
      return News.NONE;
    }
    streaks[address] = new Streak(name, before.answers + 1, before.since, now);
    long proofs = Arrays.stream(streaks).filter(it -> it != null && it.proves(name)).count();
    if (proofs <= streaks.length / 2) {
      return News.NONE;
    }
    // While both clusters answer, other clients may still take locks in the old one.
    boolean follows = now - homeSeenAt >= MIN_SECONDS;
    home = new Home(follows ? name : home.name, home.generation + 1);
    Arrays.fill(streaks, null);
    return News.REPLACED;
  }
}
