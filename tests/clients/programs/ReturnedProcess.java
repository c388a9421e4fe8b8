import holdfast.client.Holdfast;
import java.time.Duration;

/** The work returns a running process instead of waiting for it. */
final class ReturnedProcess {
  public static void main(String[] arguments) throws Exception {
    try (var hf = Holdfast.connect()) {
      hf.once(System.getenv("JOB"), "1").retryPause(Duration.ofMillis(100)).call(attempt -> {
        String script = attempt.number() == 1 ? "exit 1" : "echo 900 > report";
        return new ProcessBuilder("sh", "-c", "sleep 0.2; " + script).start();
      });
    }
  }
}
