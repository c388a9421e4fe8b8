package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.client.Identity.Home;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashMap;
import java.util.Map;

/** What a client has found out about its cluster. It adds that and the login to each request. */
final class Cluster {
  final Context context;
  final Identity identity;

  /** It follows the TTL of the latest grant. */
  volatile Timing timing;

  Cluster(Context context, String name) {
    this.context = context;
    identity = new Identity(name, context.settings().endpoints.size());
    timing = new Timing(context.settings().ttl);
  }

  /** Sends a request that only a member of that home can serve. */
  Answer send(Connection connection, Request request, Home home) throws InterruptedException {
    var headers = new HashMap<>(request.headers());
    headers.put(Request.CLUSTER, home.name());
    headers.put("grpc-metadata-hasleader", "true");
    return context.settings().user.isEmpty()
        ? connection.send(request, headers)
        : sendWithLogin(connection, request, headers);
  }

  /** Notes an answer from the endpoint with this index that has not served its request. */
  void observe(int address, Answer answer) {
    String text = context.settings().endpoints.get(address) + ": " + answer.message();
    switch (identity.observe(address, answer.cluster(), context.clock().now())) {
      case STRAY -> context.threads().warn("stray_endpoint", text + "; correct the endpoints");
      case REPLACED ->
          context.threads().warn("cluster_changed", text + ", as do most; all locks are lost");
      case NONE -> {}
    }
  }

  private Answer sendWithLogin(Connection connection, Request request, Map<String, String> headers)
      throws InterruptedException {
    Passwords passwords = context.credentials().passwords;
    Clock clock = context.clock();
    var refused = new ArrayList<String>();
    Answer answer = null;
    for (String password : passwords.candidates(clock.now())) {
      byte[] login = (context.settings().user + ":" + password).getBytes(UTF_8);
      headers.put("Authorization", "Basic " + Base64.getEncoder().encodeToString(login));
      answer = connection.send(request, headers);
      if (!answer.isWrongPassword()) {
        boolean isProven = answer.status() == 200 || answer.status() == 409;
        if (isProven && passwords.accepted(password, refused, clock.now())) {
          warnOfRefusal("the last one stays in use");
        }
        return answer;
      }
      refused.add(password);
    }
    context.credentials().readSoon();
    boolean isNews = !passwords.isLockedOut();
    boolean isOutage = passwords.allRefused(clock.now(), timing.grantedTtl());
    if (isOutage && isNews) {
      warnOfRefusal("correct it before the locks are lost");
    }
    Answer refusal = nameLogin(answer);
    return isOutage ? Answer.of(Answer.UNDONE, refusal.message()) : refusal;
  }

  /**
   * A member's text advises a token, which this client cannot send. The user is not shown, because
   * it may be a password in the wrong place.
   */
  private Answer nameLogin(Answer refusal) {
    if (!refusal.json().text("message").contains("the password is wrong")) {
      return refusal;
    }
    Settings settings = context.settings();
    String source = settings.passwordFile == null ? "" : " in " + settings.passwordFile;
    String message = "the cluster refuses the user or its password" + source;
    var body = Map.of("error", "unauthenticated", "message", message);
    return Answer.of(refusal.status(), Json.write(body));
  }

  private void warnOfRefusal(String advice) {
    String text = "the cluster refuses the password in " + context.settings().passwordFile;
    context.threads().warn("password_file", text + "; " + advice);
  }
}
