package holdfast.client;

import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashSet;
import java.util.List;
import java.util.Set;

/**
 * Decides when and where the session's next attempt begins. It reads no clock.
 *
 * <pre>
 * attempt --connected--> sends Attach --first response--> the session's stream
 *    |                        |
 *    +--- fails: the next address at once, or a backoff after a round
 *    +--- is slow: it continues, and another joins it after the hedging delay
 * </pre>
 *
 * <p>The attempts that send the same Attach are a race, of which the cluster applies at most one.
 * In all methods, {@code stopAt} is when work must stop, and infinite without holds.
 */
final class Search {
  /** A stream that breaks sooner continues the search that has found it. */
  private static final double STABLE = 1;

  /** Why a session wants a new stream. One that exists serves until an attempt is connected. */
  enum Need {
    NONE,
    /** There is no session yet. */
    OPEN,
    /** The stream has broken, or its answer is late. */
    ATTACH,
    /** The member is about to stop. */
    MOVE,
    /** The stream's token is from a former password. */
    LOGIN,
    /** The stream works, but is not at the preferred address. */
    RETURN
  }

  final Preference preference = new Preference();
  private final Cluster cluster;
  private final List<Dial> dials = new ArrayList<>();

  /** The addresses that have failed in this round. */
  private final Set<Address> failed = new HashSet<>();

  /** The address of the stream that is to be replaced, and then that of each attempt to move. */
  private final List<Address> tried = new ArrayList<>();

  private Need need = Need.NONE;
  private double beganAt = Clock.LONG_AGO;
  private double latestAt = Clock.LONG_AGO;

  /** Until then, a broken stream continues this search. */
  private double overAt = Clock.LONG_AGO;

  /** When the next attempt begins. If that is never, the hedging delay decides. */
  private double retryAt = Clock.NEVER;

  private double nextStaleAt = Clock.NEVER;
  private int failures;
  private boolean hasRepeated;
  private boolean isSuperseded;

  /** The turn is at the address after this one. */
  private Address last;

  /** The address of the next attempt, if that is not the one whose turn it is. */
  private Address chosen;

  Search(Cluster cluster) {
    this.cluster = cluster;
  }

  Need need() {
    return need;
  }

  boolean has(Dial dial) {
    return dials.contains(dial);
  }

  /** Null without attempts. */
  Dial newest() {
    return dials.isEmpty() ? null : dials.get(dials.size() - 1);
  }

  /** Begins, continues or ends the search. The present address is that of the stream, or null. */
  void steer(double now, Need wanted, Address present) {
    if (wanted == need || need == Need.MOVE && wanted == Need.ATTACH && !dials.isEmpty()) {
      need = wanted;
      return;
    }
    boolean isFailover = now >= overAt && (wanted == Need.ATTACH || wanted == Need.MOVE);
    boolean hasSessionEnded = need == Need.ATTACH && wanted == Need.OPEN;
    if (need != Need.NONE && !hasSessionEnded) {
      end();
    }
    if (wanted == Need.NONE) {
      return;
    } else if (now >= overAt) {
      resetBackoff(now);
    }
    drop(dials);
    need = wanted;
    overAt = Clock.NEVER;
    tried.clear();
    if (present != null) {
      tried.add(present);
      last = present;
    }
    Address preferred = cluster.addresses().get(0);
    if (wanted == Need.LOGIN) {
      chosen = null;
    } else if (isFailover && chosen == null && preference.beginsSearch()) {
      chosen = cluster.stalls.isAvoided(preferred, now) ? null : preferred;
    }
  }

  void resetBackoff(double now) {
    beganAt = now;
    retryAt = now;
    failures = 0;
    failed.clear();
  }

  /** A check has found a member with a quorum. */
  void continueAt(Address address, double now) {
    chosen = address;
    retryAt = now;
    if (dials.size() >= Check.MAX_CONNECTIONS) {
      drop(dials.subList(0, 1));
    }
  }

  /** This attempt becomes the stream. The backoff continues if the session needs another one. */
  void choose(Dial dial) {
    dials.remove(dial);
    suspend();
  }

  void succeed(double now) {
    suspend();
    preference.attached(now);
    chosen = null;
    hasRepeated = false;
    overAt = now + STABLE;
  }

  void end() {
    suspend();
    overAt = Clock.LONG_AGO;
  }

  /** Returns when to begin the next attempt, or without room when there may be some. */
  double dueAt(double now, double stopAt, double maxHedgingDelay) {
    if (need == Need.NONE) {
      return Clock.NEVER;
    }
    markStale(now, stopAt);
    if (chosen == null && candidates(now).isEmpty()) {
      return nextStaleAt;
    } else if (retryAt < Clock.NEVER) {
      return retryAt;
    } else if (dials.isEmpty()) {
      return Clock.LONG_AGO;
    }
    double delay = Timing.hedgingDelay(stopAt - latestAt, latestAt - beganAt);
    return latestAt + Math.min(delay, maxHedgingDelay);
  }

  /** The address of the attempt that is due. */
  Address next(double now) {
    List<Address> candidates = candidates(now);
    boolean isListed = chosen != null && cluster.addresses().contains(chosen);
    return isListed || candidates.isEmpty() ? chosen : candidates.get(0);
  }

  void begun(Dial dial) {
    chosen = null;
    last = dial.address();
    dials.add(dial);
    if (need == Need.MOVE) {
      tried.add(last);
    }
    latestAt = dial.beganAt;
    retryAt = Clock.NEVER;
  }

  /** Notes that it sends Attach. Returns whether that opens a race, with a higher epoch. */
  boolean joinRace(double now, Dial dial) {
    List<Dial> racers = dials.stream().filter(Dial::hasSent).toList();
    boolean isNew = isSuperseded || racers.isEmpty();
    if (isNew) {
      drop(racers);
    }
    if (need != Need.ATTACH) {
      // The time beside a stream that has worked is no reason to hedge.
      latestAt = now;
      retryAt = Clock.NEVER;
    }
    dial.sentAt = now;
    dial.firstSentAt = isNew ? now : racers.get(0).firstSentAt;
    need = Need.ATTACH;
    isSuperseded = false;
    return isNew;
  }

  /** Notes the end of an attempt or of the stream. */
  void fail(double now, Dial dial, Answer answer, double stopAt) {
    boolean hasEnded = answer.is("SESSION_ENDED");
    // Never twice in a row, because the member may refuse each token.
    hasRepeated = answer.isTokenRefused() && !hasRepeated;
    boolean repeats = hasRepeated || hasEnded;
    last = dial.address();
    boolean wasStream = !dials.contains(dial);
    drop(wasStream ? List.of() : List.of(dial));
    if (repeats) {
      chosen = last;
      retryAt = now;
    }
    if (wasStream && !dials.isEmpty() || hasRepeated || hasEnded && need == Need.ATTACH) {
      return;
    }
    if (answer.is("SUPERSEDED") && dials.stream().anyMatch(Dial::hasSent)) {
      // Another racer has probably won, and its answer is on the way.
      isSuperseded = true;
    } else if (now < overAt) {
      backOff(now, !answer.isOutage() && !answer.is("SUPERSEDED") && !hasEnded, stopAt);
    }
  }

  private void backOff(double now, boolean endsRound, double stopAt) {
    retryAt = now;
    failures++;
    failed.add(last);
    long free = need == Need.LOGIN ? 1 : cluster.addresses().size() - occupied().size();
    if (failures >= free || endsRound) {
      failures = 0;
      failed.clear();
      double pause = cluster.timing.backoff(stopAt - now, now - beganAt, Math.random());
      retryAt += cluster.identity.isInquiring() ? Math.min(pause, Identity.INQUIRY_PAUSE) : pause;
    }
  }

  private void suspend() {
    drop(dials);
    need = Need.NONE;
    retryAt = Clock.NEVER;
  }

  private void drop(List<Dial> unwanted) {
    for (Dial dial : List.copyOf(unwanted)) {
      dials.remove(dial);
      dial.end();
    }
  }

  /** An attempt is stale when it has used two thirds of the time that the holds had left. */
  private void markStale(double now, double stopAt) {
    nextStaleAt = Clock.NEVER;
    for (Dial dial : dials) {
      double since = Double.isFinite(stopAt) ? stopAt - (stopAt - dial.beganAt) / 3 : Clock.NEVER;
      dial.isStale = since <= now && now <= stopAt - cluster.timing.lastMoment();
      nextStaleAt = now < since ? Math.min(nextStaleAt, since) : nextStaleAt;
    }
  }

  private List<Address> occupied() {
    return dials.stream().filter(it -> !it.isStale).map(Dial::address).toList();
  }

  /** The addresses with room for an attempt, the best first. */
  private List<Address> candidates(double now) {
    List<Address> all = cluster.addresses();
    if (need == Need.LOGIN || need == Need.RETURN) {
      List<Address> only = need == Need.LOGIN ? tried : all.subList(0, 1);
      return dials.isEmpty() ? only : List.of();
    }
    List<Address> used = need == Need.MOVE ? tried : occupied();
    Collections.rotate(all, -1 - all.indexOf(last));
    all.sort(
        Comparator.<Address>comparingInt(it -> Collections.frequency(used, it))
            .thenComparing(failed::contains)
            .thenComparing(it -> cluster.stalls.isAvoided(it, now)));
    if (cluster.identity.home() == null) {
      // The census asks all addresses.
      return dials.isEmpty() ? all : List.of();
    } else if (need == Need.MOVE || cluster.isDirect()) {
      all.removeAll(used);
      return all;
    }
    return used.size() < Check.MAX_CONNECTIONS ? all : List.of();
  }
}
