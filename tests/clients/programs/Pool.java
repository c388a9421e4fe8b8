import holdfast.client.Holdfast;
import java.time.Duration;
import java.util.concurrent.Executors;

/** The work waits for tasks of an executor, of which one fails once and one is cancelled. */
final class Pool {
  public static void main(String[] arguments) throws Exception {
    var pool = Executors.newCachedThreadPool();
    try (var hf = Holdfast.connect()) {
      hf.once(System.getenv("JOB"), "1").retryPause(Duration.ofMillis(100)).run(attempt -> {
        var discount = pool.submit(() -> Bank.call("GET", "/silent"));
        try {
          pool.submit(() -> Bank.call("GET", "/rates")).get();
        } finally {
          discount.cancel(true);
        }
        pool.submit(() -> Bank.call("POST", "/payments")).get();
      });
    } finally {
      pool.shutdownNow();
    }
  }
}
