package holdfast.client;

import holdfast.client.HoldfastException.LockLost;
import holdfast.client.HoldfastException.Refused;
import java.net.InetAddress;
import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ThreadLocalRandom;

/**
 * A client of one Holdfast cluster. Make one for the process, and share it between threads. It
 * renews and releases its locks on daemon threads of its own, and moves to another member when one
 * fails.
 *
 * <p>It logs warnings to the {@link System.Logger} {@code holdfast.client.EVENT}.
 */
public final class Holdfast implements AutoCloseable {
  private static final double PAUSE_AFTER_REFUSAL = 1;

  /** It leaves 3 of the 10 s of docker stop to stop the remaining work and to release its locks. */
  private static final double DEFAULT_DRAIN = 7;

  /** The holder of an election's lock, with its token as the term. */
  public record Leader(String value, long term, String owner) {}

  private final Core core;

  Holdfast(Core core) {
    this.core = core;
  }

  /** Connects as the environment variables say. {@link Options} names them. */
  public static Holdfast connect() throws InterruptedException {
    return connect(new Options());
  }

  /**
   * Finds the cluster, and checks the credentials.
   *
   * @throws HoldfastException.Unsupported if the endpoints are not members of Holdfast
   */
  public static Holdfast connect(Options options) throws InterruptedException {
    var settings = new Settings(options, System.getenv());
    var credentials = new Credentials(settings);
    var threads = new Threads();
    int offset = settings.isListed ? 0 : ThreadLocalRandom.current().nextInt();
    var dialer = new HttpDialer(InetAddress::getAllByName, credentials::tls, threads, offset);
    return new Holdfast(
        Core.connect(new Context(settings, credentials, Clock.SYSTEM, threads, dialer)));
  }

  /** Describes the exclusive lock of this name. */
  public Lock lock(String name) {
    return new Lock(core, Map.of("name", name), Clock.NEVER);
  }

  /** Describes a lock that readers share, and that excludes {@link #lock}. */
  public Lock readLock(String name) {
    return new Lock(core, Map.of("name", name, "shared", true), Clock.NEVER);
  }

  /** Describes one permit of a semaphore that has {@code limit}. */
  public Lock semaphore(String name, int limit) {
    return semaphore(name, limit, 1);
  }

  /** Describes {@code weight} permits of a semaphore that has {@code limit}. */
  public Lock semaphore(String name, int limit, int weight) {
    Settings.require(weight >= 1 && weight <= limit, "the weight must be from 1 to the limit");
    return new Lock(core, Map.of("name", name, "limit", limit, "weight", weight), Clock.NEVER);
  }

  /** Describes the work with this id, such as a date. All ids of a name take turns at its lock. */
  public Once once(String name, String id) {
    return new Once(core, new OnceCall.Terms(name, id, OnceCall.DEFAULT_ATTEMPTS, null, 0, 0));
  }

  /**
   * Campaigns with a value such as an address, and runs the task in each term, on this thread.
   *
   * <p>If the leadership is lost or asked for, the task is stopped. When it has returned, its
   * exception is discarded and the campaign begins again. That can clear an interrupt of your own,
   * as {@link Held} explains, so {@link #close} is the sure way to end the loop from outside.
   *
   * <p>The loop also ends when a task that was not stopped returns or throws, and on bad
   * credentials, permissions or arguments. It outlasts outages and alarms.
   */
  public <E extends Exception> void lead(String name, String value, Task<Held, E> task)
      throws E, InterruptedException {
    while (true) {
      Hold hold;
      try {
        hold =
            new Wait(core, Map.of("name", name, "value", value), Clock.NEVER).run().holdOrThrow();
      } catch (LockLost yielded) {
        continue;
      } catch (Refused alarm) {
        core.clock.sleep(
            core.clock.now() + PAUSE_AFTER_REFUSAL, () -> core.holds.requireAdmitted(true));
        continue;
      }
      Outcome<Void> outcome =
          hold.perform(
              () -> {
                task.run(new Held(hold));
                return null;
              });
      hold.release();
      if (outcome.failure() instanceof Error || !(hold.reasonToStop() instanceof LockLost)) {
        outcome.<E>get();
        return;
      }
    }
  }

  /** Returns the present leader of an election. */
  public Optional<Leader> leader(String name) throws InterruptedException {
    return new Keys(core, null).leader(name);
  }

  /** Returns the latest value of a key, as UTF-8. Writes need a {@link Held}. */
  public Optional<String> get(String key) throws InterruptedException {
    return new Keys(core, null).get(key);
  }

  /**
   * Lets running work of {@link #once} finish for up to 7 s, stops all work, and waits up to the
   * grace and the timeout until the locks are released. An interrupt does not end these waits.
   *
   * <p>Waits fail and leaders stop at once, and only the threads of running jobs can take further
   * locks. A leader whose thread is inside such a job is stopped when the job has ended.
   *
   * @throws HoldfastException.StillHeld if work still runs. The client ends when that returns.
   * @throws HoldfastException.Unavailable if releases are unanswered. The client keeps trying.
   */
  @Override
  public void close() {
    core.drain(core.clock.now() + DEFAULT_DRAIN, hold -> hold.isOnce);
    core.close();
  }

  /**
   * Like {@link #close}, but all work that runs under a lock or {@link #once} has the time {@code
   * drain} to finish. With zero, it is stopped at once, even during the drain of another call.
   */
  // An overload of close would make `executor.submit(client::close)` ambiguous.
  public void closeAfter(Duration drain) {
    Settings.require(!drain.isNegative(), "the drain must be 0 seconds or more");
    if (!drain.isZero()) {
      core.drain(core.clock.now() + Clock.seconds(drain), hold -> true);
    }
    core.close();
  }
}
