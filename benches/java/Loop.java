import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.client.Held;
import holdfast.client.Holdfast;
import holdfast.client.Options;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.IntStream;

/**
 * The timed clients in Java, whose protocol is in benches/report/sides.py.
 *
 * <p>The first argument is {@code holdfast} or {@code gateway}. The latter is no library: it calls
 * etcd's JSON gateway with the JDK's client, and renews nothing.
 */
final class Loop {
  interface Step {
    void run() throws Exception;
  }

  static final String OWN = "w/" + ProcessHandle.current().pid() + "/";
  private static final String KEY = OWN + "key";
  static final AtomicLong SERIAL = new AtomicLong();
  private static final List<Held> KEPT = new ArrayList<>();
  private static Holdfast hf;
  private static HttpClient http;

  private Loop() {}

  public static void main(String[] arguments) throws Exception {
    if (arguments[0].equals("holdfast")) {
      String label = System.getenv("LABEL");
      var options = new Options();
      hf = Holdfast.connect(label == null ? options : options.onLock(it -> it.setLabel(label)));
    } else {
      http = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    }
    if (arguments.length == 1) {
      serve();
      // Closing would wait for the locks that are kept.
      Runtime.getRuntime().halt(0);
    }
    step("lock", 0, 1).run();
    if (hf != null) {
      hf.close();
    }
    // The JDK's client would delay the end.
    System.exit(0);
  }

  private static void serve() throws Exception {
    var made = new HashMap<List<String>, List<Step>>();
    var pool = Executors.newCachedThreadPool();
    var lines = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    for (String line = lines.readLine(); line != null; line = lines.readLine()) {
      var words = List.of(line.split(" "));
      var steps = made.computeIfAbsent(words.subList(0, 3), it -> new ArrayList<>());
      while (steps.size() < Integer.parseInt(words.get(1))) {
        steps.add(step(words.get(0), steps.size(), Integer.parseInt(words.get(2))));
      }
      long began = System.nanoTime();
      long end = began + (long) (Double.parseDouble(words.get(3)) * 1e9);
      long count = 0;
      for (var caller : pool.invokeAll(steps.stream().map(it -> repeat(it, end)).toList())) {
        count += caller.get();
      }
      System.out.println(count + " " + (System.nanoTime() - began) / 1e9);
    }
  }

  private static Callable<Long> repeat(Step step, long end) {
    return () -> {
      long count = 0;
      do {
        step.run();
        count++;
      } while (System.nanoTime() < end);
      return count;
    };
  }

  private static Step step(String work, int caller, int size) throws Exception {
    String name = OWN + "n" + caller % size;
    String value = "x".repeat(size);
    String config = "w/config-" + size + "/";
    if (hf == null) {
      return gatewayStep(work, name, value);
    }
    return switch (work) {
      case "lock" -> () -> hf.lock(name).run(held -> {});
      case "lock-beside" -> {
        Callable<Held> take = () -> hf.lock(OWN + "held" + SERIAL.incrementAndGet()).acquire();
        for (var held :
            Executors.newFixedThreadPool(16).invokeAll(Collections.nCopies(size, take))) {
          KEPT.add(held.get());
        }
        yield step("lock", 0, 1);
      }
      case "semaphore" -> () -> hf.semaphore(OWN + "permits", size).run(held -> {});
      case "read-write" ->
          () -> (caller % size > 0 ? hf.readLock(OWN + "rw") : hf.lock(OWN + "rw")).run(held -> {});
      case "elect" -> () -> hf.lead(name, "address", held -> {});
      case "once" -> () -> hf.once(name, "id" + SERIAL.incrementAndGet()).run(attempt -> {});
      case "all" -> {
        var names = IntStream.range(0, size).mapToObj(it -> name + it).toArray(String[]::new);
        yield () -> hf.all(names).run(held -> {});
      }
      case "put" -> () -> hf.put(KEY, value);
      case "fenced" -> {
        Held held = hf.lock(OWN + "fence").acquire();
        held.detach();
        yield () -> held.put(KEY, value);
      }
      case "get" -> {
        hf.put(KEY, value);
        yield () -> hf.get(KEY).orElseThrow();
      }
      case "publish" -> () -> hf.publish(OWN + "address", "" + SERIAL.incrementAndGet());
      case "view-load" -> () -> hf.view(config).close();
      case "view-change" -> {
        var view = hf.view(config);
        yield () -> {
          var before = view.snapshot();
          hf.put(config + "changing", OWN + SERIAL.incrementAndGet());
          view.next(before);
        };
      }
      case "proclaim" -> Crowds.proclaim(hf, size);
      case "group" -> Crowds.group(hf, size);
      case "shards" -> Crowds.shards(hf, size);
      default -> throw new IllegalArgumentException(work);
    };
  }

  private static Step gatewayStep(String work, String name, String value) throws Exception {
    if (work.equals("put")) {
      return () -> put(key(KEY), value);
    }
    if (work.equals("get")) {
      put(key(KEY), value);
      return () -> Base64.getDecoder().decode(post("kv/range", "value", key(KEY)));
    }
    String lease = post("lease/grant", "ID", "\"TTL\":900");
    String lock = "\"name\":\"" + base64(name) + "\",\"lease\":" + lease;
    if (work.equals("lock")) {
      return () -> unlock(post("lock/lock", "key", lock));
    }
    return () -> {
      String record = key(name + ".once/" + SERIAL.incrementAndGet());
      post("kv/range", "revision", record);
      String held = post("lock/lock", "key", lock);
      post("kv/range", "revision", record);
      put(record, "x".repeat(100));
      put(record, "x".repeat(130));
      unlock(held);
    };
  }

  private static void put(String key, String value) throws Exception {
    post("kv/put", "revision", key + ",\"value\":\"" + base64(value) + "\"");
  }

  private static void unlock(String held) throws Exception {
    post("lock/unlock", "revision", "\"key\":\"" + held + "\"");
  }

  private static String key(String text) {
    return "\"key\":\"" + base64(text) + "\"";
  }

  private static String base64(String text) {
    return Base64.getEncoder().encodeToString(text.getBytes(UTF_8));
  }

  /** Returns one string field of the response. */
  private static String post(String method, String wanted, String fields) throws Exception {
    var request =
        HttpRequest.newBuilder(URI.create(System.getenv("ETCDCTL_ENDPOINTS") + "/v3/" + method))
            .POST(HttpRequest.BodyPublishers.ofString("{" + fields + "}"));
    var response = http.send(request.build(), HttpResponse.BodyHandlers.ofString());
    String text = response.body();
    String label = "\"" + wanted + "\":\"";
    if (response.statusCode() != 200 || !text.contains(label)) {
      throw new IllegalStateException(text);
    }
    int start = text.indexOf(label) + label.length();
    return text.substring(start, text.indexOf('"', start));
  }
}
