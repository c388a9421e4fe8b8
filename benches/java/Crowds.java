import holdfast.client.Held;
import holdfast.client.Holdfast;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;

/** The works of {@link Loop} in which one change must reach many threads. */
final class Crowds {
  private static final int SHARDS = 256;
  private static final long POLL_NANOS = 500_000;
  private static final ExecutorService THREADS = Executors.newCachedThreadPool();

  private Crowds() {}

  /** Waits until all observers have the value. */
  static Loop.Step proclaim(Holdfast hf, int observers) throws Exception {
    var seen = new Semaphore(0);
    Held term = hf.lock(Loop.OWN + "leader").value("first").acquire();
    term.detach();
    for (int number = 0; number < observers; number++) {
      var leaders = hf.observe(Loop.OWN + "leader");
      forever(
          () -> {
            leaders.next();
            seen.release();
          });
    }
    seen.acquire(observers);
    return () -> {
      term.proclaim("" + Loop.SERIAL.incrementAndGet());
      seen.acquire(observers);
    };
  }

  /** A guest joins and leaves, and all members see both. */
  static Loop.Step group(Holdfast hf, int members) throws Exception {
    var seen = new Semaphore(0);
    for (int number = 0; number < members; number++) {
      var group = hf.group(Loop.OWN + "group", "host-" + number);
      forever(
          () -> {
            for (boolean hasGuest : new boolean[] {true, false}) {
              var ids = group.members();
              while (ids.contains("guest") != hasGuest) {
                ids = group.next(ids);
              }
              seen.release();
            }
          });
    }
    return () -> {
      var guest = hf.group(Loop.OWN + "group", "guest");
      seen.acquire(members);
      guest.close();
      seen.acquire(members);
    };
  }

  /** A guest joins until it has half of its share, and leaves until the others have all. */
  static Loop.Step shards(Holdfast hf, int members) {
    var hosts = new AtomicInteger();
    var guest = new AtomicInteger();
    for (int number = 0; number < members; number++) {
      THREADS.submit(share(hf, "host-" + number, hosts));
    }
    return () -> {
      var visit = THREADS.submit(share(hf, "guest-" + Loop.SERIAL.incrementAndGet(), guest));
      reach(guest, SHARDS / (members + 1) / 2);
      visit.cancel(true);
      reach(hosts, SHARDS);
    };
  }

  private static Callable<Void> share(Holdfast hf, String member, AtomicInteger owned) {
    return () -> {
      hf.shards(Loop.OWN + "shards", SHARDS)
          .member(member)
          .run(
              shard -> {
                owned.incrementAndGet();
                try {
                  new CountDownLatch(1).await();
                } finally {
                  owned.decrementAndGet();
                }
              });
      return null;
    };
  }

  private static void reach(AtomicInteger owned, int count) {
    while (owned.get() < count) {
      LockSupport.parkNanos(POLL_NANOS);
    }
  }

  private static void forever(Loop.Step step) {
    THREADS.submit(
        () -> {
          while (true) {
            step.run();
          }
        });
  }
}
