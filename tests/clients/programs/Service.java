import holdfast.client.Holdfast;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;

/** One client leads, holds a lock with fenced writes, and waits for another, while a job pays. */
final class Service {
  public static void main(String[] arguments) throws Exception {
    String job = System.getenv("JOB");
    var background = Executors.newCachedThreadPool();
    try (var hf = Holdfast.connect()) {
      background.submit(() -> {
        hf.lead(job + "-leader", "here", term -> Thread.sleep(600_000));
        return null;
      });
      hf.lock(job + "-books").run(books -> {
        background.submit(() -> hf.lock(job + "-books").call(held -> held.token()));
        hf.once(job, "1").run(attempt -> {
          books.put(job + "-state", "paying");
          Bank.call("POST", "/payments");
        });
        background.shutdownNow();
        background.awaitTermination(1, TimeUnit.MINUTES);
      });
    }
  }
}
