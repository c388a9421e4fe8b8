package holdfast.client;

import java.util.List;
import java.util.Map;

/** A POST with a JSON body, which the member may keep waiting for {@code waitSeconds}. */
record Request(Route route, String body, Map<String, String> headers, double waitSeconds) {
  static final String CLUSTER = "holdfast-cluster";

  /** Asks a member for the name of its cluster. It carries no password. */
  static final Request QUESTION = new Request(Route.QUESTION, "", Map.of(CLUSTER, "?"), 0);

  static final Request GREETING = new Request(Route.GREETING, Map.of("handles", List.of()));

  enum Route {
    QUESTION("/v1/locks/renew", ""),
    /** A renewal of no holds, which checks the login, and that the member has a leader. */
    GREETING("/v1/locks/renew", "holds"),
    RENEW("/v1/locks/renew", "holds"),
    ACQUIRE("/v1/locks/acquire", "handle"),
    CANCEL("/v1/locks/cancel", ""),
    RELEASE("/v1/locks/release", ""),
    /** A transaction, because a plain range cannot be fenced. */
    GET("/v3/kv/txn", "responses"),
    PUT("/v3/kv/put", "header"),
    DELETE("/v3/kv/deleterange", "header"),
    CANDIDATES("/holdfast.v1.Elections/Candidates", "header"),
    PROCLAIM("/holdfast.v1.Elections/Proclaim", "header");

    final String path;

    /** A field that tells a member's 200 from a proxy's, if there is one. */
    final String proof;

    Route(String path, String proof) {
      this.path = path;
      this.proof = proof;
    }

    /** A write is sent again only if it was certainly not processed. */
    boolean isWrite() {
      return this == PUT || this == DELETE || this == PROCLAIM;
    }
  }

  Request(Route route, Map<String, ?> fields) {
    this(route, Json.write(fields), Map.of(), 0);
  }
}
