package holdfast.client;

import holdfast.client.HoldfastException.Busy;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.LockEvent.Obstacle;
import holdfast.client.Ticket.Role;
import java.util.Comparator;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.NavigableSet;
import java.util.Set;
import java.util.TreeSet;
import java.util.function.BiConsumer;
import java.util.function.Supplier;

/**
 * Ends the waits that run out, and warns of long ones. Both name the obstacle, which is asked for
 * shortly before, so that no caller waits for that. It belongs to the session's thread.
 */
final class Waits {
  /** An Explain is sent this long before its response is needed. */
  private static final double EXPLAIN_LEAD = 0.5;

  /** A wait below this has no time for an Explain, so its Enter asks for the obstacle. */
  private static final double SHORT_WAIT = 1;

  /** A wait that has run out before its first answer is looked at this often. */
  private static final double OVERDUE_INTERVAL = 0.1;

  private static final class Wait {
    final Ticket ticket;
    final long serial;
    double endsAt;
    double warnAt;
    double explainAt;
    boolean wasQueued;

    /** Its warning or its end is near, so each new Queued calls for an Explain. */
    boolean needsObstacle;

    Wait(Ticket ticket, long serial) {
      this.ticket = ticket;
      this.serial = serial;
    }

    double dueAt() {
      return Math.min(explainAt, Math.min(warnAt, endsAt));
    }

    void scheduleExplain() {
      needsObstacle = false;
      explainAt = ticket.limit < SHORT_WAIT ? Clock.NEVER : Math.min(warnAt, endsAt) - EXPLAIN_LEAD;
    }
  }

  private final Core core;
  private final BiConsumer<Ticket, Supplier<HoldfastException>> fail;
  private final Map<Ticket, Wait> waits = new HashMap<>();
  private final NavigableSet<Wait> timers =
      new TreeSet<>(Comparator.comparingDouble(Wait::dueAt).thenComparingLong(it -> it.serial));

  /** The requests that the cluster has put behind another one. */
  private final Set<Ticket> queued = new LinkedHashSet<>();

  /** Those among them whose Explain is due. */
  private final Set<Ticket> unexplained = new LinkedHashSet<>();

  private long lastSerial;

  Waits(Core core, BiConsumer<Ticket, Supplier<HoldfastException>> fail) {
    this.core = core;
    this.fail = fail;
  }

  /** Remembers the first lock that a request lacks, if the response names its holder. */
  static void noteObstacle(Ticket ticket, Json response) {
    if (response.has("holder")) {
      Json first = response.get("holder");
      var holder =
          new Busy.Holder(first.text("owner"), first.integer("token"), first.text("label"));
      ticket.obstacle = new Obstacle(response.name("name"), holder);
    }
  }

  /** The obstacle may be null. */
  static Busy busy(String text, Obstacle obstacle) {
    return new Busy(text + ": " + describe(obstacle), obstacle == null ? null : obstacle.holder());
  }

  static String describe(Obstacle obstacle) {
    if (obstacle == null) {
      return "the holder is unknown";
    }
    Busy.Holder holder = obstacle.holder();
    return "%s is held by %s%s with token %s"
        .formatted(
            Text.quoted(obstacle.name()),
            Text.quoted(holder.owner()),
            Labels.suffix(holder.label()),
            holder.token());
  }

  void begin(Ticket ticket) {
    boolean warns = ticket.role == Role.LOCK && ticket.limit > LongWait.SECONDS;
    if (!warns && Double.isInfinite(ticket.limit)) {
      return;
    }
    lastSerial++;
    var wait = new Wait(ticket, lastSerial);
    wait.endsAt = ticket.beganAt + (ticket.isTry() ? core.settings.timeout : ticket.limit);
    wait.warnAt = warns ? ticket.beganAt + LongWait.SECONDS : Clock.NEVER;
    wait.scheduleExplain();
    waits.put(ticket, wait);
    timers.add(wait);
  }

  void end(Ticket ticket) {
    setQueued(ticket, false);
    Wait wait = waits.remove(ticket);
    if (wait != null) {
      timers.remove(wait);
    }
  }

  void setQueued(Ticket ticket, boolean isQueued) {
    if (!isQueued) {
      queued.remove(ticket);
      unexplained.remove(ticket);
      return;
    }
    queued.add(ticket);
    Wait wait = waits.get(ticket);
    if (wait != null) {
      wait.wasQueued = true;
      if (wait.needsObstacle) {
        unexplained.add(ticket);
      }
    }
  }

  /** Whether a wait that enters now has no time for an Explain. A try needs none. */
  boolean needsObstacleAtOnce(Ticket ticket) {
    Wait wait = waits.get(ticket);
    return wait != null && !ticket.isTry() && (ticket.limit < SHORT_WAIT || wait.needsObstacle);
  }

  boolean hasQueued() {
    return !queued.isEmpty();
  }

  /**
   * Returns when it is due again.
   *
   * @param channel null unless the session is attached and its member answers
   */
  double advance(double now, Channel channel) {
    while (!timers.isEmpty() && timers.first().dueAt() <= now) {
      Wait wait = timers.pollFirst();
      if (step(wait, now, channel != null)) {
        timers.add(wait);
      }
    }
    // The rest waits for the end of a Send, so that a Ping is never behind many of them.
    for (var due = unexplained.iterator();
        channel != null && due.hasNext() && !channel.isFull(); ) {
      channel.add("explain", Map.of("id", due.next().id));
      due.remove();
    }
    return timers.isEmpty() ? Clock.NEVER : timers.first().dueAt();
  }

  /** Returns whether the wait continues. */
  private boolean step(Wait wait, double now, boolean isConnected) {
    Ticket ticket = wait.ticket;
    if (now >= wait.explainAt) {
      wait.explainAt = Clock.NEVER;
      wait.needsObstacle = true;
      if (queued.contains(ticket)) {
        unexplained.add(ticket);
      }
    }
    if (now >= wait.warnAt) {
      wait.warnAt = Clock.NEVER;
      wait.scheduleExplain();
      LongWait.warnWaiter(core, ticket);
    }
    if (now < wait.endsAt) {
      return true;
    } else if (isConnected && queued.contains(ticket)) {
      String text = ticket.names() + " was not granted within " + seconds(ticket.limit) + " s";
      fail.accept(ticket, () -> busy(text, ticket.obstacle));
      return false;
    } else if (!wait.wasQueued && now < ticket.beganAt + core.settings.timeout) {
      // Even a short wait gets the time of one call to find out whether the lock is free.
      wait.endsAt = now + OVERDUE_INTERVAL;
      return true;
    }
    String why = core.session.trouble().orElse("the member has not responded");
    String text = "no response for " + ticket.names() + " in time: " + why;
    fail.accept(ticket, () -> new Unavailable(text));
    return false;
  }

  private static double seconds(double exact) {
    return Math.rint(exact * 1000) / 1000;
  }
}
