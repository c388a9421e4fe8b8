package holdfast.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import holdfast.client.Answer.Verdict;
import holdfast.client.Identity.Home;
import holdfast.client.Request.Route;
import java.net.InetAddress;
import java.net.URI;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.SplittableRandom;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeoutException;
import java.util.function.Consumer;

/**
 * Returns the renewals to the client's preferred member. Without that, a few restarts would gather
 * all clients on one member, whose failure then costs locks. Other calls do not return, because a
 * member that stalls now and then would leave the outcome of their writes unknown.
 *
 * <p>The preferred member is the first of the shuffled endpoints, or one of a name's addresses.
 * Fewer than three may be proxies, which choose the member themselves.
 */
final class Failback {
  // The pause doubles with each attempt that is not refused, for a member that is slow or flaps.
  private static final double MIN_PAUSE = 5;
  private static final double MAX_PAUSE = 300;

  /** The clients of a restarted member return over this time. */
  private static final double SPREAD = 30;

  /** So long at the preferred member resets the pause. */
  private static final double STABLE = 60;

  private static final double MAX_ATTEMPT = 5;

  private enum Result {
    UNNEEDED,
    REFUSED,
    SLOW,
    ACCEPTED
  }

  private final Cluster cluster;
  private final Context context;
  private final Clock clock;
  private final Consumer<Connection> adopt;
  private final Addresses addresses;
  private final long salt = ThreadLocalRandom.current().nextLong();
  private double pause = MIN_PAUSE;
  private double movedAt;
  private double dueAt = Clock.NEVER;
  private boolean isRunning;

  /** The consumer gets a connection to the first endpoint, which has promptly served a request. */
  Failback(Cluster cluster, Consumer<Connection> adopt) {
    this.cluster = cluster;
    this.adopt = adopt;
    context = cluster.context;
    clock = context.clock();
    addresses = new Addresses(context, context.settings().endpoints.get(0));
  }

  /** The lane has a new member. */
  synchronized void moved() {
    movedAt = clock.now();
    schedule();
  }

  /**
   * The lane has had an answer, so its holds have most time. An attempt that is due begins in the
   * background.
   *
   * @param address the index of the present connection's endpoint
   */
  synchronized void served(int address, Connection present, double took) {
    boolean isCalm = took <= cluster.timing.promptAnswer();
    if (context.settings().isListed || isRunning || !isCalm || clock.now() < dueAt) {
      return;
    }
    try {
      context.threads().execute(() -> attempt(address, present));
      isRunning = true;
    } catch (OutOfMemoryError noThread) {
      schedule();
    }
  }

  private void attempt(int address, Connection present) {
    Result result = Result.UNNEEDED;
    try {
      Connection preferred = Threads.uninterruptibly(() -> openPreferred(address, present));
      if (preferred == null) {
        return;
      }
      result = greetInTime(preferred);
      if (result == Result.ACCEPTED) {
        adopt.accept(preferred);
      } else {
        preferred.close();
      }
    } finally {
      ended(result);
    }
  }

  /** Returns null if the present connection leads there, or if no member is preferred. */
  private Connection openPreferred(int address, Connection present) throws InterruptedException {
    List<URI> endpoints = context.settings().endpoints;
    URI first = endpoints.get(0);
    if (endpoints.size() >= Search.MIN_DIRECT_ADDRESSES) {
      return address == 0 ? null : context.dialer().open(first);
    }
    InetAddress used = present.address();
    // The other family may be unreachable.
    List<InetAddress> all =
        addresses.get().stream().filter(it -> it.getClass().isInstance(used)).toList();
    if (all.size() < Search.MIN_DIRECT_ADDRESSES) {
      return null;
    }
    InetAddress preferred = Collections.min(all, Comparator.comparingLong(this::rank));
    return preferred.equals(used) ? null : context.dialer().open(first, preferred);
  }

  /** It depends neither on the order of the addresses nor on the others. */
  private long rank(InetAddress address) {
    return new SplittableRandom(salt ^ address.hashCode()).nextLong();
  }

  private Result greetInTime(Connection connection) {
    var greeting = new FutureTask<>(() -> greet(connection));
    context.threads().execute(greeting);
    try {
      double limit = Math.min(cluster.timing.renewalInterval(), MAX_ATTEMPT);
      return greeting.get((long) (limit * 1e9), NANOSECONDS);
    } catch (TimeoutException | InterruptedException unanswered) {
      return Result.SLOW;
    } catch (ExecutionException fault) {
      context.threads().warn("fault", "the client stays with its member after " + fault.getCause());
      return Result.SLOW;
    } finally {
      greeting.cancel(true);
    }
  }

  private Result greet(Connection connection) throws InterruptedException {
    Home home = cluster.identity.home();
    String name = connection.send(Request.QUESTION, Request.QUESTION.headers()).cluster();
    if (!name.equals(home.name())) {
      return Result.REFUSED;
    }
    double sentAt = clock.now();
    if (cluster.send(connection, Request.GREETING, home).verdict(Route.RENEW) != Verdict.SERVED) {
      return Result.REFUSED;
    }
    return clock.now() - sentAt <= cluster.timing.promptAnswer() ? Result.ACCEPTED : Result.SLOW;
  }

  private synchronized void ended(Result result) {
    pause =
        switch (result) {
          case UNNEEDED -> clock.now() >= movedAt + STABLE ? MIN_PAUSE : pause;
          case REFUSED -> pause;
          case SLOW, ACCEPTED -> Math.min(2 * pause, MAX_PAUSE);
        };
    isRunning = false;
    schedule();
  }

  private void schedule() {
    dueAt = clock.now() + pause + Math.random() * SPREAD;
  }
}
