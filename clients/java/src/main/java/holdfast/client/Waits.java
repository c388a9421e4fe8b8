package holdfast.client;

import holdfast.client.HoldfastException.Busy;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.Ticket.Role;
import java.util.ArrayList;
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
 * Ends the waits that run out, and warns of long ones. Both name the obstacle, which is read
 * shortly before, so that no caller waits for that. It belongs to the session's thread.
 */
final class Waits {
  /** The holder is read this long before it is needed, but not in the first half of a wait. */
  private static final double LOOKUP_LEAD = 1;

  private static final double LOOKUP_INTERVAL = 1.0 / 16;

  /** A wait that has run out before its first answer is looked at this often. */
  private static final double OVERDUE_INTERVAL = 0.1;

  private static final class Wait {
    final Ticket ticket;
    final long serial;
    double endsAt;
    double warnAt;
    double lookUpAt;
    boolean wasQueued;
    Json obstacle = new Json(null);

    Wait(Ticket ticket, long serial) {
      this.ticket = ticket;
      this.serial = serial;
    }

    double dueAt() {
      return Math.min(lookUpAt, Math.min(warnAt, endsAt));
    }

    void scheduleLookUp() {
      lookUpAt = Math.min(warnAt, endsAt) - Math.min(LOOKUP_LEAD, ticket.limit / 2);
    }
  }

  private final Core core;
  private final BiConsumer<Ticket, Supplier<HoldfastException>> fail;
  private final Map<Ticket, Wait> waits = new HashMap<>();
  private final NavigableSet<Wait> timers =
      new TreeSet<>(Comparator.comparingDouble(Wait::dueAt).thenComparingLong(it -> it.serial));

  /** The requests that the cluster has put behind another one. */
  private final Set<Ticket> queued = new LinkedHashSet<>();

  private final Set<Wait> unexplained = new LinkedHashSet<>();
  private double lookedUpAt = Clock.LONG_AGO;
  private long lastSerial;

  Waits(Core core, BiConsumer<Ticket, Supplier<HoldfastException>> fail) {
    this.core = core;
    this.fail = fail;
  }

  /** The response names the first lock that a request lacks, and perhaps its holder. */
  static Busy busy(String text, Json obstacle) {
    if (!obstacle.has("holder")) {
      return new Busy(text + ": the holder is unknown");
    }
    Json first = obstacle.get("holder");
    var holder = new Busy.Holder(first.text("owner"), first.integer("token"));
    String held = ": \"%s\" is held by \"%s\" with token %s";
    return new Busy(
        text + held.formatted(obstacle.name("name"), holder.owner(), holder.token()), holder);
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
    wait.scheduleLookUp();
    waits.put(ticket, wait);
    timers.add(wait);
  }

  void end(Ticket ticket) {
    queued.remove(ticket);
    Wait wait = waits.remove(ticket);
    if (wait != null) {
      timers.remove(wait);
      unexplained.remove(wait);
    }
  }

  void setQueued(Ticket ticket, boolean isQueued) {
    if (!isQueued) {
      queued.remove(ticket);
    } else if (queued.add(ticket) && waits.containsKey(ticket)) {
      waits.get(ticket).wasQueued = true;
    }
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
    double dueAt = timers.isEmpty() ? Clock.NEVER : timers.first().dueAt();
    if (unexplained.isEmpty() || channel == null) {
      return dueAt;
    }
    double lookUpAt = lookedUpAt + (channel.isExplaining() ? LOOKUP_LEAD : LOOKUP_INTERVAL);
    if (now < lookUpAt) {
      return Math.min(dueAt, lookUpAt);
    }
    lookUp(now, channel);
    return Math.min(dueAt, now + LOOKUP_INTERVAL);
  }

  /** Returns whether the wait continues. */
  private boolean step(Wait wait, double now, boolean isConnected) {
    Ticket ticket = wait.ticket;
    Json obstacle = wait.obstacle;
    if (now >= wait.lookUpAt) {
      wait.lookUpAt = Clock.NEVER;
      unexplained.add(wait);
    }
    if (now >= wait.warnAt) {
      wait.warnAt = Clock.NEVER;
      wait.scheduleLookUp();
      LongWait.warn(core, ticket, obstacle);
    }
    if (now < wait.endsAt) {
      return true;
    } else if (isConnected && queued.contains(ticket)) {
      String text = ticket.names() + " was not granted within " + seconds(ticket.limit) + " s";
      fail.accept(ticket, () -> busy(text, obstacle));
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

  private void lookUp(double now, Channel channel) {
    lookedUpAt = now;
    var asked = new HashMap<Long, Wait>();
    for (var due = unexplained.iterator(); due.hasNext() && asked.size() < Channel.MAX_COMMANDS; ) {
      Wait wait = due.next();
      if (queued.contains(wait.ticket)) {
        asked.put(wait.ticket.id, wait);
        due.remove();
      }
    }
    if (!asked.isEmpty()) {
      channel.explain(
          new ArrayList<>(asked.keySet()),
          obstacle -> {
            Wait wait = asked.get(obstacle.integer("id"));
            if (wait != null) {
              wait.obstacle = obstacle;
            }
          });
    }
  }

  private static double seconds(double exact) {
    return Math.rint(exact * 1000) / 1000;
  }
}
