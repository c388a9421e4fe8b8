package holdfast.client;

import holdfast.client.Answer.Failure;
import holdfast.client.Answer.Verdict;
import holdfast.client.Connection.Listener;
import holdfast.client.Request.Route;
import java.net.InetAddress;
import java.net.URI;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.locks.ReentrantLock;

/**
 * What a client has found out about its cluster. It adds that and the login to each request.
 *
 * <p>A link gets a password only after its first socket has named the client's cluster. HttpClient
 * opens further sockets to that address without the question. Each request names the cluster, so a
 * foreign member there does nothing.
 */
final class Cluster {
  /** Fewer addresses may be proxies, which can choose another member for each request. */
  static final int MIN_DIRECT_ADDRESSES = 3;

  /**
   * A JVM needs about a second of CPU for its first handshakes, and may have a small share of one.
   */
  static final double MIN_CONNECT_TIMEOUT = 20;

  final Context context;
  final Identity identity = new Identity();
  final Stalls stalls = new Stalls();
  final Login login;

  /** In the order in which this client tries them. */
  volatile List<URI> endpoints;

  /** It follows the granted TTL. */
  volatile Timing timing;

  /** The latest failure, for messages. */
  volatile String trouble;

  /** Where the session was last attached, or null. */
  volatile Address attachedAt;

  private final Clock clock;

  /** Links that are ready for the session's next attempt at their address. */
  private final Map<Address, Link> spares = new ConcurrentHashMap<>();

  private final Set<URI> strays = ConcurrentHashMap.newKeySet();
  private final ReentrantLock lock = new ReentrantLock();
  private Future<Void> census;
  private volatile boolean isClosed;

  Cluster(Context context) {
    this.context = context;
    clock = context.clock();
    endpoints = context.settings().endpoints;
    trouble = "no response from " + endpoints;
    timing = new Timing(context.settings().ttl);
    login = new Login(this);
  }

  /** Returns when the cluster's name is known. All callers share one census. */
  @SuppressWarnings("PMD.PreserveStackTrace") // A Failure has none.
  void discover() throws Failure, InterruptedException {
    if (identity.home() == null) {
      try {
        census().get();
      } catch (ExecutionException ended) {
        throw ended.getCause() instanceof Failure failure
            ? failure
            : new Failure(Answer.of(Answer.UNDONE, ended.getCause().toString()));
      }
    }
  }

  /** Those of the family that the system prefers come first, as a firewall may drop the other. */
  List<Address> addresses() {
    List<Address> all = addresses(true);
    all.addAll(addresses(false));
    return all;
  }

  boolean isDirect() {
    return addresses(true).size() >= MIN_DIRECT_ADDRESSES;
  }

  /** Does no I/O. */
  Link open(Address address) {
    return new Link(context.dialer().open(address));
  }

  Link takeSpareOrOpen(Address address) {
    Link spare = spares.remove(address);
    return spare == null ? open(address) : spare;
  }

  boolean hasSpare() {
    return !spares.isEmpty();
  }

  /** Takes over the caller's use of the link. */
  void keepSpare(Link link) {
    Link replaced = spares.put(link.address(), link);
    if (replaced != null) {
      replaced.release();
    }
    if (isClosed) {
      dropSpares();
    }
  }

  void dropSpares() {
    spares.forEach(
        (address, link) -> {
          if (spares.remove(address, link)) {
            link.release();
          }
        });
  }

  void close() {
    lock.lock();
    try {
      isClosed = true;
      if (census != null) {
        census.cancel(true);
      }
      login.cancelAll();
      dropSpares();
    } finally {
      lock.unlock();
    }
  }

  /** Sends a request with the login, and logs in again if the token is refused. */
  Answer send(Link link, Request request, Listener listener) throws InterruptedException {
    try {
      verify(link);
      for (int round = 1; ; round++) {
        Login.Token token = login.token(link, Clock.NEVER);
        Answer answer = post(link, token.addTo(request), listener);
        if (!answer.isTokenRefused()) {
          return answer;
        }
        Answer refusal = login.refused(token, answer);
        // A stream may have advanced its cursor meanwhile.
        if (round > 1 || !refusal.isOutage() || request.route().isStream()) {
          return refusal;
        }
      }
    } catch (Failure unsent) {
      return unsent.answer;
    }
  }

  /** Returns if the link's member has a quorum. */
  void probe(Link link, Request probe) throws Failure, InterruptedException {
    verify(link);
    Answer answer = post(link, probe, Listener.NONE);
    if (!answer.provesQuorum(probe.route())) {
      throw new Failure(answer);
    }
    link.heardAt = clock.now();
  }

  /** Returns if the link leads to the client's cluster. */
  void verify(Link link) throws Failure, InterruptedException {
    String name = identity.home().name();
    if (name.equals(link.cluster)) {
      return;
    }
    Answer answer = post(link, Request.QUESTION, Listener.NONE);
    URI endpoint = link.address().endpoint();
    if (name.equals(answer.cluster())) {
      link.cluster = name;
      strays.remove(endpoint);
      return;
    } else if (answer.isUnrouted() && strays.add(endpoint)) {
      String text = endpoint + " is not a member of Holdfast; correct the endpoints";
      context.threads().warn("stray_endpoint", text);
    }
    throw new Failure(Answer.of(Answer.UNDONE, answer.message()));
  }

  /** Sends a request that only a member of the client's cluster can serve. */
  Answer post(Link link, Request request, Listener listener) throws InterruptedException {
    String name = identity.home().name();
    var headers = new HashMap<>(request.headers());
    headers.putIfAbsent(Request.CLUSTER, List.of(name));
    if (request.route().needsLeader()) {
      headers.put("grpc-metadata-hasleader", List.of("true"));
    }
    Answer answer = postOnce(link, request.with(headers), listener);
    boolean isForeign = !answer.cluster().isEmpty() && !answer.cluster().equals(name);
    // A proxy that takes turns could give each question to one member, and each request to another.
    return isForeign && !isDirect() ? postOnce(link, request.with(headers), listener) : answer;
  }

  private Answer postOnce(Link link, Request request, Listener listener)
      throws InterruptedException {
    int bytes = request.body().length();
    link.unansweredBytes.addAndGet(bytes);
    Answer answer;
    try {
      answer = link.connection.send(request, listener);
    } finally {
      link.unansweredBytes.addAndGet(-bytes);
    }
    // A probe has no token, so that refusal is its usual answer.
    boolean isUsual = request.route() == Route.PROBE && answer.isTokenRefused();
    if (answer.verdict(request.route()) != Verdict.SERVED && !isUsual) {
      observe(link.address().endpoint(), request.route(), answer);
    } else if (request.route() != Route.SEND) {
      link.heardAt = clock.now();
      identity.served(link.heardAt);
    }
    return answer;
  }

  private void observe(URI endpoint, Route route, Answer answer) {
    String text = endpoint + ": " + answer.message();
    if (route != Route.QUESTION || !identity.home().name().equals(answer.cluster())) {
      trouble = text;
    }
    switch (identity.observe(endpoint, answer.cluster(), endpoints, clock.now())) {
      case STRAY -> context.threads().warn("stray_endpoint", text + "; correct the endpoints");
      case REPLACED ->
          context.threads().warn("cluster_changed", text + ", as do most; all locks are lost");
      case NONE -> {}
    }
  }

  private List<Address> addresses(boolean ofPreferredFamily) {
    var found = new ArrayList<Address>();
    for (URI endpoint : endpoints) {
      List<InetAddress> known = context.dialer().known(endpoint);
      if (known.isEmpty() && ofPreferredFamily) {
        found.add(new Address(endpoint, null));
      }
      for (InetAddress ip : known) {
        if (known.get(0).getClass().isInstance(ip) == ofPreferredFamily) {
          found.add(new Address(endpoint, ip));
        }
      }
    }
    return found;
  }

  private Future<Void> census() throws Failure {
    lock.lock();
    try {
      if (isClosed) {
        throw new Failure(Answer.of(Answer.UNDONE, Holds.closed().getMessage()));
      } else if (census == null || census.isDone() && identity.home() == null) {
        double deadline = clock.now() + Math.max(context.settings().timeout, MIN_CONNECT_TIMEOUT);
        census =
            context
                .threads()
                .submit(
                    () -> {
                      identity.settle(new Census(this).take(deadline));
                      return null;
                    });
      }
      return census;
    } finally {
      lock.unlock();
    }
  }
}
