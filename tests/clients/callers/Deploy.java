// The program of the guide of release 0.5.0, which must keep working.
import java.net.URI;
import java.net.http.HttpClient;
import java.util.Arrays;

class Deploy {
  public static void main(String[] arguments) throws Exception {
    var urls = Arrays.stream(System.getenv("HOLDFAST_URLS").split(",")).map(URI::create).toList();
    var cluster = new HoldfastLock.Cluster(HttpClient.newHttpClient(), urls, System.getenv("HOLDFAST_LOGIN"));
    // The TTL is 60 s, and the wait at most 30 s.
    HoldfastLock.withLock(cluster, "deploy", 60, 30, token -> {
      System.out.println("deploying with token " + token);
      Thread.sleep(100);
      return null;
    });
  }
}
