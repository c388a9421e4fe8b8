import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Collections;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorCompletionService;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.regex.Pattern;

/** A lock of Holdfast for Java 17 or later, without packages. Copy this file into your program. */
public final class HoldfastLock {
  // All times are seconds. A wait consists of polls, so that a member that hangs is noticed.
  private static final double POLL = 10;
  private static final double ANSWER = 5;
  private static final double PAUSE = 0.2;
  // A request waits only this long for the password file, whose file system may hang.
  private static final double READ = 0.1;
  // A wrong path may lead to a huge file.
  private static final int PASSWORD_BYTES = 4096;
  private static final String CLUSTER = "holdfast-cluster";
  // A sole URL may be a proxy, so it is asked this often for its cluster.
  private static final int QUESTIONS = 5;
  // The cluster has been replaced when answers of another one outnumber failed attempts by this many.
  private static final int REPLACED = 16;

  /**
   * All members of a cluster. For TLS, pass the client an SSLContext. The login is NAME:PASSWORD, or null. With a
   * password file, which is read for each request, it is only NAME.
   */
  public record Cluster(HttpClient http, List<URI> urls, String login, Path passwordFile) {
    public Cluster(HttpClient http, List<URI> urls, String login) {
      this(http, urls, login, null);
    }

    @Override
    public String toString() {
      return urls.toString();
    }
  }

  /** Work under a lock. It must stop when its thread is interrupted. */
  public interface Work<T> {
    T run(long token) throws Exception;
  }

  /** Its code is "busy", "lost", "unavailable", or another error from the member's response. */
  public static final class Failure extends Exception {
    private static final long serialVersionUID = 1;
    public final String code;

    private Failure(String code, String message) {
      super(message);
      this.code = code;
    }
  }

  /**
   * Runs the work under a lock, releases the lock when the work has ended, and returns its result.
   *
   * <p>The work gets a thread of its own. It is interrupted with the caller, at a loss, and at the latest a fifth of
   * the TTL before the validity ends. Its exception is the cause of an ExecutionException. After the caller's
   * interrupt, the lock is renewed until the work has ended.
   */
  public static <T> T withLock(Cluster cluster, String name, int ttlSeconds, double waitSeconds, Work<T> work)
      throws Failure, ExecutionException, InterruptedException {
    var lock = new HoldfastLock(cluster);
    Answer grant = lock.acquire(name, ttlSeconds, waitSeconds);
    String handle = "{\"handle\": " + quote(grant.field("handle")) + "}";
    var isCancelled = new AtomicBoolean();
    var result = new FutureTask<T>(() -> isCancelled.get() ? null : work.run(Long.parseLong(grant.field("token"))));
    var worker = new Thread(result, "holdfast-work");
    // The caller's thread cannot renew, because an interrupt would end that before the work.
    var upkeep = new FutureTask<>(() -> lock.hold(worker, grant, handle));
    var renewer = new Thread(upkeep, "holdfast-renewals");
    renewer.start();
    try {
      renewer.join();
    } catch (InterruptedException cancellation) {
      isCancelled.set(true);
      worker.interrupt();
      renewer.join();
      throw cancellation;
    }
    Failure loss = upkeep.get();
    if (loss != null) {
      throw loss;
    }
    return result.get();
  }

  private final Cluster cluster;
  private String clusterName;
  private int member;
  private int foreign;
  // The login from the last read of the password file, and the last one that worked.
  private volatile String newest;
  private volatile String working;
  private volatile Thread reader;

  private HoldfastLock(Cluster cluster) throws Failure {
    this.cluster = cluster;
    try {
      newest = cluster.passwordFile() == null ? cluster.login() : readLogin();
    } catch (IOException error) {
      throw new Failure("unauthenticated", "cannot read the password: " + error);
    }
    working = newest;
  }

  private Answer acquire(String name, int ttl, double wait) throws Failure, InterruptedException {
    String form = "{\"name\": %s, \"ttl_seconds\": %s, \"request_id\": \"%s\", "
        + "\"wait_seconds\": %s, \"keep_place_seconds\": %s}";
    UUID id = UUID.randomUUID();
    double waitUntil = now() + wait;
    double askUntil = waitUntil + ANSWER * (cluster.urls().size() + 1);
    while (true) {
      double left = Math.max(waitUntil - now(), 0);
      double poll = Math.min(left, POLL);
      double keep = left > POLL ? Math.min(ttl, POLL) : 0;
      Answer answer = post("acquire", form.formatted(quote(name), ttl, id, poll, keep), poll + ANSWER);
      if (answer.status() == 200) {
        return answer;
      }
      // No member grants a lock after these errors.
      if (List.of("no_space", "corrupt").contains(answer.field("error"))) {
        throw new Failure(answer.field("error"), answer.body());
      }
      boolean continues = answer.mayPass() ? now() < askUntil : answer.status() == 409 && keep > 0;
      if (!continues) {
        throw new Failure(answer.mayPass() ? "unavailable" : answer.field("error"), answer.body());
      }
      NANOSECONDS.sleep(nanos(PAUSE));
    }
  }

  /** Runs the work, and releases the lock when that has ended. Returns the loss of the lock, or null. */
  private Failure hold(Thread worker, Answer grant, String handle) throws InterruptedException {
    boolean wasGone;
    try {
      runAndRenew(worker, grant, handle);
    } catch (Failure loss) {
      return loss;
    } finally {
      wasGone = stopAndRelease(worker, handle);
    }
    return wasGone ? new Failure("lost", "the lock was taken away before its release") : null;
  }

  /** Returns when the work has ended under the lock. No step waits beyond the time at which it must stop. */
  private void runAndRenew(Thread worker, Answer grant, String handle) throws Failure, InterruptedException {
    double ttl = Double.parseDouble(grant.field("ttl_seconds"));
    double patience = Math.min(ttl / 6, ANSWER);
    double stopAt = grant.validUntil() - ttl / 5;
    String trouble = "no response";
    if (now() < stopAt) {
      worker.start();
    }
    while (now() < stopAt) {
      // Half of the TTL remains for attempts at several members.
      double renewAt = Math.max(stopAt - ttl / 2, now() + PAUSE);
      NANOSECONDS.timedJoin(worker, nanos(Math.min(renewAt, stopAt) - now()));
      if (now() >= stopAt) {
        break;
      }
      if (!worker.isAlive()) {
        return;
      }
      Answer answer = post("renew", handle, Math.min(patience, stopAt - now()));
      if (answer.status() == 200) {
        stopAt = answer.validUntil() - ttl / 5;
      } else if (answer.mayPass()) {
        trouble = answer.body();
      } else {
        throw new Failure("lost", answer.body());
      }
    }
    throw new Failure("lost", "the lock was not renewed in time: " + trouble);
  }

  /** Returns whether the lock was gone before. If no member responds, it ends with its TTL. */
  private boolean stopAndRelease(Thread worker, String handle) throws InterruptedException {
    worker.interrupt();
    worker.join();
    for (int attempt = 0; attempt < cluster.urls().size(); attempt++) {
      Answer answer = post("release", handle, ANSWER);
      if (!answer.mayPass()) {
        // A later attempt may find the effect of an earlier one.
        return attempt == 0 && answer.status() == 410;
      }
    }
    return false;
  }

  /** Makes one attempt. After a failure that may pass, the next one goes to the next member. */
  private Answer post(String verb, String body, double limit) throws InterruptedException {
    try {
      clusterName = clusterName == null ? findCluster() : clusterName;
    } catch (Failure unknown) {
      return new Answer(503, unknown.getMessage(), now());
    }
    URI url = cluster.urls().get(member);
    var request = request(url, verb, body).header(CLUSTER, clusterName);
    // A request's own timeout does not cover the body, and sendAsync needs the common pool, which the work may fill.
    var call = new FutureTask<>(() -> sendWithLogin(request));
    double sentAt = now();
    new Thread(call, "holdfast-call").start();
    Answer answer;
    try {
      HttpResponse<String> response = call.get(nanos(limit), NANOSECONDS);
      answer = new Answer(response.statusCode(), response.body(), sentAt);
      foreign = response.headers().firstValue(CLUSTER).isPresent() ? foreign + 1 : 0;
      if (foreign >= REPLACED) {
        answer = new Answer(410, "{\"error\": \"lost\", \"message\": \"the cluster has been replaced\"}", sentAt);
      } else if (foreign > 0) {
        answer = new Answer(503, url + " is of another cluster", sentAt);
      }
    } catch (ExecutionException | TimeoutException error) {
      foreign = Math.max(foreign - 1, 0);
      answer = new Answer(503, url + ": " + error, sentAt);
    } finally {
      call.cancel(true);
    }
    if (answer.mayPass()) {
      member = (member + 1) % cluster.urls().size();
    }
    return answer;
  }

  /** Repeats a refused request with the last password that worked. */
  private HttpResponse<String> sendWithLogin(HttpRequest.Builder request) throws IOException, InterruptedException {
    if (cluster.passwordFile() == null) {
      return send(request, working);
    }
    if (reader == null || !reader.isAlive()) {
      reader = new Thread(this::readAgain, "holdfast-password");
      reader.setDaemon(true);
      reader.start();
    }
    NANOSECONDS.timedJoin(reader, nanos(READ));
    String tried = newest;
    HttpResponse<String> response = send(request, tried);
    // A busy lock proves the password too.
    if (response.statusCode() == 200 || response.statusCode() == 409) {
      working = tried;
    }
    return response.statusCode() == 401 && !tried.equals(working) ? send(request, working) : response;
  }

  private HttpResponse<String> send(HttpRequest.Builder request, String login)
      throws IOException, InterruptedException {
    if (login != null) {
      request.setHeader("Authorization", "Basic " + Base64.getEncoder().encodeToString(login.getBytes(UTF_8)));
    }
    return cluster.http().send(request.build(), HttpResponse.BodyHandlers.ofString());
  }

  private void readAgain() {
    try {
      newest = readLogin();
    } catch (IOException beingReplaced) {
      newest = working;
    }
  }

  private String readLogin() throws IOException {
    try (var file = Files.newInputStream(cluster.passwordFile())) {
      String text = new String(file.readNBytes(PASSWORD_BYTES), UTF_8).replaceFirst("^\\uFEFF", "");
      String line = text.lines().findFirst().orElse("");
      if (line.isEmpty()) {
        throw new IOException("put it into the first line of " + cluster.passwordFile());
      }
      if (line.contains("\0") || line.contains("\uFFFD")) {
        throw new IOException(cluster.passwordFile() + " is not in UTF-8");
      }
      return cluster.login() + ":" + line;
    }
  }

  /**
   * Returns the cluster of most URLs, or else the only one that answers. Each request names it, so a stray member can
   * neither grant the lock nor report it as lost.
   */
  private String findCluster() throws Failure, InterruptedException {
    List<URI> asked =
        cluster.urls().size() > 1 ? cluster.urls() : Collections.nCopies(QUESTIONS, cluster.urls().get(0));
    var threads = Executors.newCachedThreadPool();
    var answers = new ExecutorCompletionService<HttpResponse<Void>>(threads);
    var names = new ArrayList<String>();
    String trouble = "no response";
    try {
      for (URI url : asked) {
        HttpRequest question = request(url, "renew", "").header(CLUSTER, "?").build();
        answers.submit(() -> cluster.http().send(question, HttpResponse.BodyHandlers.discarding()));
      }
      double until = now() + ANSWER;
      for (int left = asked.size(); left > 0; left--) {
        var answer = answers.poll(nanos(until - now()), NANOSECONDS);
        try {
          if (answer != null) {
            answer.get().headers().firstValue(CLUSTER).ifPresent(names::add);
            trouble = "the status is " + answer.get().statusCode();
          }
        } catch (ExecutionException error) {
          trouble = error.getMessage();
        }
        for (String name : names) {
          if (Collections.frequency(names, name) > asked.size() / 2) {
            return name;
          }
        }
      }
    } finally {
      threads.shutdownNow();
    }
    if (names.isEmpty()) {
      throw new Failure("unavailable", cluster + " name no cluster: " + trouble);
    }
    if (names.stream().distinct().count() > 1) {
      throw new Failure("unavailable", "the URLs reach several clusters: " + names);
    }
    return names.get(0);
  }

  private static HttpRequest.Builder request(URI member, String verb, String body) {
    var request = HttpRequest.newBuilder(member.resolve("/v1/locks/" + verb));
    request.POST(HttpRequest.BodyPublishers.ofString(body)).header("Content-Type", "application/json");
    // With HTTP/2, the attempts would share a connection, and so the member behind a proxy.
    return request.version(HttpClient.Version.HTTP_1_1);
  }

  private record Answer(int status, String body, double sentAt) {
    boolean mayPass() {
      return status >= 500 || status == 429 || (status != 200 && field("error").isEmpty());
    }

    double validUntil() {
      return sentAt + Double.parseDouble(field("valid_seconds"));
    }

    /** Reads a number or a single word. No text of another client can match, because its quotes are escaped. */
    String field(String name) {
      var found = Pattern.compile("\"" + name + "\":\\s*\"?([^\",}\\s]+)").matcher(body);
      return found.find() ? found.group(1) : "";
    }
  }

  private static String quote(String text) {
    var json = new StringBuilder("\"");
    for (char c : text.toCharArray()) {
      json.append(c < ' ' || c == '"' || c == '\\' ? "\\u%04x".formatted((int) c) : String.valueOf(c));
    }
    return json.append('"').toString();
  }

  private static double now() {
    return System.nanoTime() / 1e9;
  }

  private static long nanos(double seconds) {
    return (long) (seconds * 1e9);
  }
}
