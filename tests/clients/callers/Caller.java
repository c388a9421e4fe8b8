import java.net.URI;
import java.net.http.HttpClient;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.Scanner;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;

/** Uses HoldfastLock as an application does. test_http_examples.py describes its arguments and output. */
final class Caller {
  private Caller() {}

  public static void main(String[] arguments) {
    var urls = Arrays.stream(arguments[0].split(",")).map(URI::create).toList();
    String login = arguments[4].isEmpty() ? null : arguments[4];
    String file = System.getenv("HOLDFAST_PASSWORD_FILE");
    var cluster =
        new HoldfastLock.Cluster(HttpClient.newHttpClient(), urls, login, file == null ? null : Path.of(file));
    int ttl = Integer.parseInt(arguments[2]);
    double wait = Double.parseDouble(arguments[3]);
    Thread caller = Thread.currentThread();
    try {
      long result = HoldfastLock.withLock(cluster, arguments[1], ttl, wait, token -> work(token, caller));
      print("done", ", 'result': " + result);
    } catch (HoldfastLock.Failure | ExecutionException error) {
      error.printStackTrace();
      String code = error instanceof HoldfastLock.Failure failure ? failure.code : "work";
      String words = error.toString().replaceAll("\\W+", " ");
      print("done", ", 'error': '" + code + "', 'message': '" + words + "'");
    } catch (InterruptedException cancellation) {
      print("done", ", 'error': 'cancelled', 'message': 'interrupted'");
    }
  }

  private static long work(long token, Thread caller) throws ExecutionException, InterruptedException {
    var line = new FutureTask<>(new Scanner(System.in)::nextLine);
    new Thread(line).start();
    print("granted", ", 'token': " + token);
    if (System.getenv("INTERRUPT_CALLER") != null) {
      caller.interrupt();
    }
    try {
      line.get();
    } catch (InterruptedException interruption) {
      print("cancelled", "");
    }
    if (line.get().contains("cancel")) {
      throw new IllegalStateException("the work has failed");
    }
    return token;
  }

  private static void print(String event, String fields) {
    System.out.println(("{'id': 'work', 'event': '" + event + "'" + fields + "}").replace('\'', '"'));
  }
}
