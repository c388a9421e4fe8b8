package holdfast.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import holdfast.client.Answer.Failure;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.BooleanSupplier;

/**
 * Finds a member that has a quorum, by a race of probes. A frozen or isolated member looks like a
 * slow cluster, but only the first is cured by going elsewhere. So the client's own member has a
 * head start, and another one wins only if it answers first.
 */
final class Check {
  /** A healthy member answers within this time. */
  static final double PATIENCE = 0.5;

  /** Through proxies, which may choose the same member again and again. */
  static final int MAX_CONNECTIONS = 8;

  /** After an election all members answer together, which is no reason to move. */
  private static final double OWN_GRACE = 0.1;

  /** Behind so many bytes, a probe would measure the link and not the member. */
  private static final int MAX_BYTES_AHEAD = 64 << 10;

  /** A caller with the default timeout still sees two rounds. */
  private static final double MAX_PAUSE = 2.5;

  private final Cluster cluster;
  private final Clock clock;
  private final Link own;
  private final Request ownProbe;
  private final double beganAt;
  private final List<Racer> racers = new ArrayList<>();
  private final BlockingQueue<Racer> ended = new LinkedBlockingQueue<>();
  private double othersAt;
  private double startedAt;

  /** Checks the member of this link, which the caller keeps open. */
  Check(Cluster cluster, Link own, Request ownProbe) {
    this(cluster, own, ownProbe, own.address());
    if (own.unansweredBytes.get() <= MAX_BYTES_AHEAD) {
      racers.get(0).link = own.retain();
    }
  }

  /** Searches for a member, first at this address. */
  Check(Cluster cluster, Address first) {
    this(cluster, null, Request.PROBE, first);
  }

  private Check(Cluster cluster, Link own, Request ownProbe, Address first) {
    this.cluster = cluster;
    this.own = own;
    this.ownProbe = ownProbe;
    clock = cluster.context.clock();
    beganAt = clock.now();
    othersAt = beganAt + PATIENCE;
    racers.add(new Racer(first));
  }

  /**
   * Returns the own link or the winner's, which the caller must release, or null as soon as no
   * result is wanted.
   */
  Link run(BooleanSupplier isWanted) throws InterruptedException {
    try {
      while (isWanted.getAsBoolean()) {
        if (hasHeardOwn()) {
          return own.retain();
        }
        double wait = Math.min(startDue() - clock.now(), Clock.SLICE);
        Racer racer = ended.poll(Clock.nanos(wait), NANOSECONDS);
        if (racer != null && racer.failure == null) {
          return decide(racer);
        } else if (racer != null) {
          backOff(racer);
        }
      }
      return null;
    } finally {
      racers.forEach(Racer::end);
    }
  }

  private Link decide(Racer winner) throws InterruptedException {
    Racer first = racers.get(0);
    if (own == null) {
      return winner.link.retain();
    }
    boolean isOwn = winner.equals(first);
    double until = clock.now() + OWN_GRACE;
    while (!isOwn && first.task != null && clock.now() < until) {
      Racer late = ended.poll(Clock.nanos(until - clock.now()), NANOSECONDS);
      if (first.equals(late)) {
        isOwn = first.failure == null;
        first.task = null;
      }
    }
    if (isOwn || hasHeardOwn()) {
      own.heardAt = clock.now();
      return own.retain();
    }
    // A member that refuses costs no time, and needs its share of clients when it is back.
    if (first.task != null && cluster.isDirect()) {
      double silentSince = Math.max(own.heardAt, beganAt - Timing.PROMPT);
      cluster.stalls.note(own.address(), silentSince, clock.now());
    }
    return winner.link.retain();
  }

  /** A member that has sent any part of a response has not stalled. */
  private boolean hasHeardOwn() {
    return own != null && own.heardAt > beganAt;
  }

  /** Returns when the next probe is due. */
  private double startDue() {
    double now = clock.now();
    List<Address> addresses = cluster.addresses();
    racers.subList(1, racers.size()).removeIf(it -> it.isOutdated(addresses));
    for (Address address : addresses) {
      if (racers.stream().noneMatch(it -> it.isAt(address))) {
        racers.add(new Racer(address));
      }
    }
    double dueAt = Clock.NEVER;
    for (Racer racer : racers) {
      if (racer.task == null && now >= racer.dueAt()) {
        racer.start();
        startedAt = now;
      } else if (racer.task == null) {
        dueAt = Math.min(dueAt, racer.dueAt());
      }
    }
    if (dueAt < Clock.NEVER || racers.size() >= MAX_CONNECTIONS || cluster.isDirect()) {
      return dueAt;
    } else if (now >= startedAt + PATIENCE) {
      racers.add(new Racer(addresses.get(racers.size() % addresses.size())));
    }
    return startedAt + PATIENCE;
  }

  private void backOff(Racer racer) {
    double now = clock.now();
    // Less than the usual growth, or the end of an election could be noticed after twice its time.
    double pause = cluster.timing.backoff(Clock.NEVER, (now - beganAt) / 3, Math.random());
    double limit = cluster.identity.isInquiring() ? Identity.INQUIRY_PAUSE : MAX_PAUSE;
    racer.retryAt = now + Math.min(pause, limit);
    racer.task = null;
    othersAt = Math.min(othersAt, now);
    // A new connection looks the name up again, and lets a proxy choose another member.
    if (!racer.link.equals(own) && !(racer.failure.isLeaderless() && cluster.isDirect())) {
      racer.end();
    }
  }

  /** The addresses in this client's order from the given one, and the avoided ones last. */
  static Address firstFrom(Cluster cluster, Address from, int beyond) {
    List<Address> all = cluster.addresses();
    int index = all.indexOf(from);
    Collections.rotate(all, index < 0 ? 0 : -(index + beyond));
    double now = cluster.context.clock().now();
    return all.stream()
        .filter(it -> !cluster.stalls.isAvoided(it, now))
        .findFirst()
        .orElse(all.get(0));
  }

  /** The probes at one address, one after the other. */
  private final class Racer {
    final Address address;
    Link link;
    Future<?> task;
    double retryAt = Clock.LONG_AGO;
    volatile Answer failure;

    Racer(Address address) {
      this.address = address;
    }

    double dueAt() {
      if (equals(racers.get(0))) {
        return retryAt;
      }
      double delay = cluster.stalls.isAvoided(address, beganAt) ? PATIENCE : 0;
      return Math.max(retryAt, othersAt + delay);
    }

    boolean isAt(Address other) {
      return address.equals(other)
          || address.ip() == null && address.endpoint().equals(other.endpoint()) && task != null;
    }

    boolean isOutdated(List<Address> addresses) {
      return link == null && !addresses.contains(address);
    }

    void start() {
      link = link == null ? cluster.open(address) : link;
      Link used = link;
      Request probe = equals(racers.get(0)) ? ownProbe : Request.PROBE;
      failure = Answer.SILENCE;
      task =
          cluster
              .context
              .threads()
              .submit(
                  () -> {
                    try {
                      cluster.probe(used, probe);
                      failure = null;
                    } catch (Failure refused) {
                      failure = refused.answer;
                    }
                    return null;
                  },
                  () -> ended.add(this));
    }

    void end() {
      if (task != null) {
        task.cancel(true);
      }
      if (link != null) {
        link.release();
        link = null;
      }
    }
  }
}
