import holdfast.client.Holdfast;
import java.io.IOException;
import java.util.concurrent.CompletableFuture;

/** The work returns its outcome in a finished future, like an asynchronous method in Spring. */
final class FinishedFuture {
  static CompletableFuture<String> pay() throws InterruptedException {
    try {
      Bank.call("GET", "/rates");
      return CompletableFuture.completedFuture(Bank.call("POST", "/payments"));
    } catch (IOException refusal) {
      return CompletableFuture.failedFuture(refusal);
    }
  }

  public static void main(String[] arguments) throws Exception {
    try (var hf = Holdfast.connect()) {
      var done = hf.once(System.getenv("JOB"), "1").call(attempt -> pay());
      done.value().ifPresent(CompletableFuture::join);
    }
  }
}
