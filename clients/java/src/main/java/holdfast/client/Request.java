package holdfast.client;

import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** A POST with a JSON body. A header can have several values. */
record Request(Route route, String body, Map<String, List<String>> headers) {
  static final String CLUSTER = "holdfast-cluster";

  /** Asks a member for the name of its cluster. */
  static final Request QUESTION = new Request(Route.QUESTION, Map.of()).with(CLUSTER, "?");

  /** Only a member with a quorum answers it. */
  static final Request PROBE =
      new Request(Route.PROBE, Map.of("key", new byte[1], "count_only", true));

  enum Route {
    QUESTION("/holdfast.v1.Locks/Get", ""),
    PROBE("/v3/kv/range", "header"),
    LOGIN("/v3/auth/authenticate", "token"),
    LISTEN("/holdfast.v1.Channels/Listen", ""),
    SEND("/holdfast.v1.Channels/Send", ""),
    REPORT("/holdfast.v1.Losses/Report", ""),
    FOLLOW("/holdfast.v1.Changes/Follow", ""),
    QUEUE("/holdfast.v1.Locks/Get", ""),
    CANDIDATES("/holdfast.v1.Elections/Candidates", "header"),
    BEGIN("/holdfast.v1.Jobs/Begin", ""),
    RENEW("/holdfast.v1.Jobs/Renew", ""),
    FINISH("/holdfast.v1.Jobs/Finish", ""),
    OPEN_WRITER("/holdfast.v1.Keys/OpenWriter", "lease"),
    REVOKE("/v3/lease/revoke", ""),
    RANGE("/v3/kv/range", "header"),
    TXN("/v3/kv/txn", "header"),
    PUT("/v3/kv/put", "header"),
    DELETE("/v3/kv/deleterange", "header"),
    /** It refuses a range with a lock or a record of once. */
    GUARDED_DELETE("/holdfast.v1.Keys/DeleteRange", "header");

    final String path;

    /** A field that tells a member's 200 from a proxy's, if there is one. */
    final String proof;

    Route(String path, String proof) {
      this.path = path;
      this.proof = proof;
    }

    /** Its response has one JSON object in each line. */
    boolean isStream() {
      return this == LISTEN || this == FOLLOW;
    }

    boolean needsLeader() {
      return this != QUESTION && this != LOGIN && this != SEND;
    }
  }

  Request(Route route, Map<String, ?> fields) {
    this(route, Json.write(fields), Map.of());
  }

  Request with(String header, String value) {
    return with(Map.of(header, List.of(value)));
  }

  Request with(Map<String, List<String>> further) {
    var all = new HashMap<>(headers);
    all.putAll(further);
    return new Request(route, body, all);
  }
}
