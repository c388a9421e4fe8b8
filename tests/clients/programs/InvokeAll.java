import holdfast.client.Holdfast;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;

/** The work returns the futures of its tasks without looking at them. */
final class InvokeAll {
  public static void main(String[] arguments) throws Exception {
    var pool = Executors.newCachedThreadPool();
    Callable<String> pay = () -> {
      Bank.call("GET", "/rates");
      return Bank.call("POST", "/payments");
    };
    try (var hf = Holdfast.connect()) {
      hf.once(System.getenv("JOB"), "1")
          .retryPause(Duration.ofMillis(100))
          .call(attempt -> pool.invokeAll(List.of(pay)));
    } finally {
      pool.shutdownNow();
    }
  }
}
