package holdfast.client;

import holdfast.client.HoldfastException.Busy;
import holdfast.client.HoldfastException.Exhausted;
import holdfast.client.HoldfastException.InvalidArgument;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.HoldfastException.PermissionDenied;
import holdfast.client.HoldfastException.Refused;
import holdfast.client.HoldfastException.StaleToken;
import holdfast.client.HoldfastException.Unauthenticated;
import holdfast.client.HoldfastException.Unsupported;
import holdfast.client.Request.Route;
import java.util.Map;
import java.util.stream.Stream;

/**
 * The end of one request, and what it means.
 *
 * @param status that of HTTP, or {@link #UNDONE} or {@link #BROKEN}
 * @param text the body, or what has failed
 * @param cluster the name that a member gives when the request has named another, or else empty
 */
record Answer(int status, String text, Json json, String cluster, boolean isFenceChecked) {
  /** The request has certainly had no effect. */
  static final int UNDONE = -1;

  /** The request may have been sent, but has no answer. */
  static final int BROKEN = 0;

  private static final int MAX_SHOWN_CHARS = 500;

  enum Verdict {
    /** Every member would answer so, also if it is an error. */
    SERVED,
    /** Nothing was done, and another member may serve the request. */
    UNDONE,
    /** The same, because the endpoint lacks the routes for locks, as etcd does. */
    NOT_HOLDFAST,
    /** The request may have had its effect. */
    UNKNOWN
  }

  static Answer of(int status, String text) {
    return new Answer(status, text, Json.parse(text), "", false);
  }

  Verdict verdict(Route route) {
    if (status == UNDONE || !cluster.isEmpty() || isLoginOutdated()) {
      return Verdict.UNDONE;
    } else if (status == 404 && route == Route.QUESTION) {
      return Verdict.NOT_HOLDFAST;
    } else if (status == 200) {
      boolean isFromMember =
          route.proof.isEmpty() ? json.value() instanceof Map : json.has(route.proof);
      return isFromMember ? Verdict.SERVED : Verdict.UNKNOWN;
    } else if (route == Route.RENEW) {
      // No refusal of the whole request says anything about a hold.
      return Verdict.UNDONE;
    } else if (isCertificateRefused() || isAlarm() || isAboveLimit()) {
      return Verdict.SERVED;
    } else if (!json.has("error")) {
      return Verdict.UNKNOWN;
    } else if (status == 429
        || says("no leader", "not supported for learner", "revision of auth store is old")) {
      return Verdict.UNDONE;
    }
    // 10 is gRPC's ABORTED.
    return status >= 499 || "10".equals(json.text("code")) ? Verdict.UNKNOWN : Verdict.SERVED;
  }

  /** The exception for an error that was served. */
  HoldfastException toException() {
    String message = message();
    if (isCertificateRefused()) {
      return new Unauthenticated(
          "keys need authentication by password, not by certificate: " + message);
    } else if (status == 401 || says("user name is empty")) {
      return new Unauthenticated(message);
    } else if (status == 403) {
      return new PermissionDenied(message);
    } else if (is("cluster_version")) {
      return new Unsupported(message);
    } else if (isAlarm() || isAboveLimit()) {
      return new Refused(message);
    } else if ("STALE_TOKEN".equals(json.text("reason")) || says("stale fencing token")) {
      return new StaleToken(message);
    } else if (status == 410) {
      return new LockLost(message);
    }
    return is("exhausted") ? new Exhausted(message) : new InvalidArgument(message);
  }

  /** The exception for the error "busy", whose text does not name the lock. */
  Busy toBusy(String name) {
    return new Busy("\"" + name + "\": " + message() + holder());
  }

  /** Returns the body of a success, or throws the error. */
  Json success() {
    if (status != 200) {
      throw toException();
    }
    return json;
  }

  boolean is(String error) {
    return error.equals(json.text("error"));
  }

  boolean isWrongPassword() {
    return status == 401 && !isLoginOutdated();
  }

  String message() {
    if (!cluster.isEmpty()) {
      return "the member belongs to the cluster " + cluster;
    }
    String whole =
        json.has("message")
            ? json.text("message")
            : (status > BROKEN ? "HTTP " + status + " " : "") + text.strip();
    return whole.substring(0, Math.min(whole.length(), MAX_SHOWN_CHARS));
  }

  /** The password or the use of authentication has changed while the member had the request. */
  private boolean isLoginOutdated() {
    return status == 401 && says("invalid auth token");
  }

  /** 15 is gRPC's DATA_LOSS. */
  private boolean isAlarm() {
    return is("no_space")
        || is("corrupt")
        || is("cluster_version")
        || says("database space exceeded")
        || "15".equals(json.text("code"));
  }

  /** 8 is gRPC's RESOURCE_EXHAUSTED, which also stands for an overload. A 413 is a proxy's. */
  private boolean isAboveLimit() {
    boolean isOverload =
        "TOO_MANY_REQUESTS".equals(json.text("reason")) || says("too many requests");
    return status == 413 || "8".equals(json.text("code")) && !isOverload;
  }

  private boolean isCertificateRefused() {
    return status == 400 && text.startsWith("CommonName");
  }

  private boolean says(String... phrases) {
    return Stream.of(phrases).anyMatch(json.text("message")::contains);
  }

  private String holder() {
    Json holder = json.get("holder");
    return json.has("holder")
        ? ": \"" + holder.text("owner") + "\" holds it with token " + holder.text("token")
        : "";
  }
}
