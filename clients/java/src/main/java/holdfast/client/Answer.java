package holdfast.client;

import holdfast.client.HoldfastException.InvalidArgument;
import holdfast.client.HoldfastException.PermissionDenied;
import holdfast.client.HoldfastException.Refused;
import holdfast.client.HoldfastException.StaleToken;
import holdfast.client.HoldfastException.Unauthenticated;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.HoldfastException.Unsupported;
import holdfast.client.Request.Route;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;

/**
 * The end of one request or stream, and what it means. An error is classified by its gRPC code, its
 * reason and its text. One without a code is a proxy's or a foreign member's.
 *
 * @param status that of HTTP, or one of the constants
 * @param text the body, or what has failed
 * @param headers by their names in lower case
 */
record Answer(int status, String text, Json json, Map<String, String> headers) {
  /** The request has certainly had no effect. */
  static final int UNDONE = -1;

  /** The request may have been sent, but has no answer. */
  static final int BROKEN = 0;

  /** An error without a status of its own, such as the last line of a stream. */
  static final int FAILED = 1;

  static final Answer SILENCE = of(BROKEN, "no response in time");

  // The codes of gRPC.
  private static final int INVALID_ARGUMENT = 3;
  private static final int NOT_FOUND = 5;
  private static final int PERMISSION_DENIED = 7;
  private static final int RESOURCE_EXHAUSTED = 8;
  private static final int FAILED_PRECONDITION = 9;
  private static final int OUT_OF_RANGE = 11;
  private static final int UNIMPLEMENTED = 12;
  private static final int DATA_LOSS = 15;
  private static final int UNAUTHENTICATED = 16;

  /** CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, ABORTED, INTERNAL and UNAVAILABLE. */
  private static final List<Integer> OUTAGES = List.of(1, 2, 4, 10, 13, 14);

  /** The client's own reason for credentials that no further login can mend. */
  private static final String WRONG_LOGIN = "WRONG_LOGIN";

  private static final int MAX_SHOWN_CHARS = 500;

  enum Verdict {
    /** Every member would answer so, also if it is an error. */
    SERVED,
    /** Nothing was done, and a further attempt may be served. */
    UNDONE,
    /** The request may have had its effect. */
    UNKNOWN
  }

  /** A step before a request has failed, so that was not sent. */
  @SuppressWarnings("serial") // It never leaves the library.
  static final class Failure extends Exception {
    final Answer answer;

    Failure(Answer cause) {
      super(cause.message(), null, false, false);
      answer = cause.isOutage() ? new Answer(UNDONE, cause.message(), cause.json, Map.of()) : cause;
    }

    HoldfastException toException() {
      return answer.toException();
    }
  }

  static Answer of(int status, String text) {
    return of(status, text, Map.of());
  }

  static Answer of(int status, String text, Map<String, String> headers) {
    Json json = Json.parse(text);
    boolean isWrapped = json.get("error").value() instanceof Map;
    return new Answer(status, text, isWrapped ? json.get("error") : json, headers);
  }

  /** A refusal with the name of a Reason, which is the client's own or a response in a session. */
  static Answer refusal(String reason, String message) {
    var error = Map.of("code", FAILED_PRECONDITION, "reason", reason, "message", message);
    return of(FAILED, Json.write(error));
  }

  static Answer wrongLogin(String message) {
    return refusal(WRONG_LOGIN, message);
  }

  Verdict verdict(Route route) {
    if (status != 200) {
      return verdictOfError();
    }
    boolean isFromMember =
        route.proof.isEmpty() ? json.value() instanceof Map : json.has(route.proof);
    return isFromMember ? Verdict.SERVED : Verdict.UNKNOWN;
  }

  /** For an answer that is no success: whether a further attempt may be served. */
  boolean isOutage() {
    return status == 200 || verdictOfError() != Verdict.SERVED;
  }

  /** Whether it shows that its member has a quorum, as the answer to a probe. */
  boolean provesQuorum(Route route) {
    return verdict(route) == Verdict.SERVED && !is("SUPERSEDED") || isTokenRefused();
  }

  HoldfastException toException() {
    String message = message();
    if (isOutage()) {
      return new Unavailable(message);
    } else if (isTooOldForJobs()) {
      return new Unsupported("a member is too old to run jobs once: upgrade all members");
    } else if (is(WRONG_LOGIN)) {
      return new Unauthenticated(message);
    } else if (isDenied()) {
      return new PermissionDenied(message);
    } else if (is("CLUSTER_VERSION") || code() == UNIMPLEMENTED) {
      return new Unsupported(message);
    } else if (isStale()) {
      return new StaleToken(message);
    } else if (isAlarm()) {
      return Refused.passing(message);
    }
    boolean isWrong = is("BAD_REQUEST") || code() == INVALID_ARGUMENT || code() == OUT_OF_RANGE;
    return isWrong ? new InvalidArgument(message) : new Refused(message);
  }

  /** Returns the body of a success, or throws the error. */
  Json success() {
    if (status != 200) {
      throw toException();
    }
    return json;
  }

  /** The name that a member gives when the request has named another cluster, or else empty. */
  String cluster() {
    return headers.getOrDefault(Request.CLUSTER, "");
  }

  /** The gateway passes some metadata as plain headers, and the rest with a prefix. */
  String metadata(String name) {
    return headers.getOrDefault(name, headers.getOrDefault("grpc-metadata-" + name, ""));
  }

  boolean is(String reason) {
    return reason.equals(json.text("reason")) || reason.equals(metadata("holdfast-reason"));
  }

  /** Whether it ends a numbered write. */
  boolean isFinal() {
    return status == 200 || !metadata("holdfast-write-final").isEmpty();
  }

  boolean isTokenRefused() {
    return code() == UNAUTHENTICATED && !isWrongPassword()
        || is("UNAUTHENTICATED")
        || says(
            "invalid auth token",
            "revision of auth store is old",
            "revision in header is old",
            "user name is empty");
  }

  boolean isWrongPassword() {
    return says("invalid user ID or password", "no password user");
  }

  /** Only an operator can mend it. */
  boolean isForbidden() {
    return is(WRONG_LOGIN) || isDenied();
  }

  boolean isDenied() {
    return code() == PERMISSION_DENIED || is("PERMISSION_DENIED");
  }

  boolean isStale() {
    return is("STALE_TOKEN") || is("NOT_HELD") || says("stale fencing token", "stale token");
  }

  boolean isAlarm() {
    return is("NO_SPACE")
        || is("CORRUPT")
        || says("database space exceeded")
        || code() == DATA_LOSS;
  }

  boolean isOverload() {
    return is("TOO_MANY_REQUESTS") || says("too many requests");
  }

  boolean isLeaderless() {
    return is("NO_LEADER") || says("no leader");
  }

  /** A 413 is a proxy's. */
  boolean isTooLarge() {
    return status == 413
        || code() == RESOURCE_EXHAUSTED && message().contains("larger than max")
        || code() == INVALID_ARGUMENT && message().contains("too large");
  }

  /** The endpoint lacks the route, as etcd, an old member or a proxy that is reloaded may. */
  boolean isUnrouted() {
    if (!json.has("code")) {
      return status == 404 || status == 501;
    }
    return code() == UNIMPLEMENTED && !json.has("reason")
        || code() == NOT_FOUND && "Not Found".equals(message());
  }

  /** Whether the message ends in one of these. etcd's services have no reasons. */
  boolean says(String... endings) {
    return status != 200 && Stream.of(endings).anyMatch(json.text("message")::endsWith);
  }

  String message() {
    if (!cluster().isEmpty()) {
      return "the member belongs to the cluster " + cluster();
    }
    String whole =
        json.has("message")
            ? json.text("message")
            : (status > FAILED ? "HTTP " + status + " " : "") + text.strip();
    return whole.substring(0, Math.min(whole.length(), MAX_SHOWN_CHARS));
  }

  private Verdict verdictOfError() {
    if (isFinal() || status == 413 || isStale() || isAlarm() || isTooOldForJobs()) {
      return Verdict.SERVED;
    } else if (status == UNDONE
        || !cluster().isEmpty()
        || isTokenRefused()
        || isOverload()
        || isLeaderless()
        || says("not supported for learner")) {
      return Verdict.UNDONE;
    }
    return code() == 0 || isUnrouted() || OUTAGES.contains(code())
        ? Verdict.UNKNOWN
        : Verdict.SERVED;
  }

  /** A call of once would wait for hours if it took such a member for a proxy without a route. */
  private boolean isTooOldForJobs() {
    return says("unknown method Begin for service holdfast.v1.Jobs");
  }

  /** It is 0 for a success, and for an answer that is no member's. */
  private int code() {
    return json.get("code").value() instanceof Number code ? code.intValue() : 0;
  }
}
