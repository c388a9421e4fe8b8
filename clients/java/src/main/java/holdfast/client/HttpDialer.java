package holdfast.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.ConnectException;
import java.net.InetAddress;
import java.net.URI;
import java.net.URISyntaxException;
import java.net.UnknownHostException;
import java.net.http.HttpClient;
import java.net.http.HttpConnectTimeoutException;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.security.GeneralSecurityException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.SplittableRandom;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeoutException;
import java.util.function.Predicate;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLHandshakeException;
import javax.net.ssl.TrustManager;

/**
 * Connections by the JDK's HttpClient: HTTP/2 under TLS, and HTTP/1.1 without. Each has an
 * HttpClient of its own, because none can be made to drop a socket that has become silent.
 */
final class HttpDialer implements Connection.Dialer {
  /**
   * The kernel repeats a SYN ever more rarely. But this also limits the handshake of a slow member.
   */
  private static final Duration CONNECT_TIMEOUT = Duration.ofSeconds(10);

  /** A name with known addresses gets this long, so that a hanging name server costs no hold. */
  private static final long MAX_LOOKUP_MILLIS = 100;

  interface Resolver {
    InetAddress[] lookUp(String host) throws UnknownHostException, InterruptedException;
  }

  private final Resolver resolver;
  private final Supplier<SSLContext> tls;
  private final Threads threads;
  private final long salt;

  /** The index of the address that each name has used last. */
  private final Map<URI, Integer> turns = new ConcurrentHashMap<>();

  private final Map<URI, InetAddress[]> lastAddresses = new ConcurrentHashMap<>();

  /** The salt shuffles a name's addresses, if those may be members. 0 keeps their order. */
  HttpDialer(Resolver resolver, Supplier<SSLContext> tls, Threads threads, long salt) {
    this.resolver = resolver;
    this.tls = tls;
    this.threads = threads;
    this.salt = salt;
  }

  @Override
  public Connection open(Address address) {
    return new HttpConnection(address);
  }

  @Override
  public List<InetAddress> known(URI endpoint) {
    InetAddress[] all = lastAddresses.get(endpoint);
    return all == null ? List.of() : ordered(List.of(all));
  }

  @Override
  public List<InetAddress> lookUp(URI endpoint) throws InterruptedException {
    try {
      refresh(endpoint);
    } catch (UnknownHostException reportedByConnections) {
      return List.of();
    }
    return known(endpoint);
  }

  /**
   * The order in which connections take turns. It begins in the family that the system prefers,
   * because a firewall may drop the other, and has all addresses of that family first.
   */
  private List<InetAddress> ordered(List<InetAddress> all) {
    Predicate<InetAddress> isPreferred = all.get(0).getClass()::isInstance;
    var ordered = new ArrayList<>(all.stream().filter(isPreferred).toList());
    if (salt != 0 && ordered.size() >= Cluster.MIN_DIRECT_ADDRESSES) {
      // The rank of an address depends neither on the order of the answer nor on the others.
      ordered.sort(
          Comparator.comparingLong(it -> new SplittableRandom(salt ^ it.hashCode()).nextLong()));
    }
    ordered.addAll(all.stream().filter(isPreferred.negate()).toList());
    return ordered;
  }

  /** Returns false if the name cannot be looked up, so that its last addresses stay in use. */
  private boolean refresh(URI endpoint) throws UnknownHostException, InterruptedException {
    boolean isKnown = lastAddresses.containsKey(endpoint);
    var lookup =
        new FutureTask<>(() -> lastAddresses.put(endpoint, resolver.lookUp(endpoint.getHost())));
    threads.execute(lookup);
    boolean isResolved = true;
    try {
      lookup.get(isKnown ? MAX_LOOKUP_MILLIS : Long.MAX_VALUE, MILLISECONDS);
    } catch (ExecutionException | TimeoutException failure) {
      isResolved = false;
      if (!isKnown) {
        throw (UnknownHostException)
            new UnknownHostException(failure.getMessage()).initCause(failure);
      }
    }
    return isResolved;
  }

  private HttpClient build(URI endpoint, URI target) throws GeneralSecurityException {
    boolean isSecure = "https".equals(endpoint.getScheme());
    // No step of an exchange blocks, and passing each to a pool would cost a third of a lock's CPU.
    var builder = HttpClient.newBuilder().executor(Runnable::run).connectTimeout(CONNECT_TIMEOUT);
    builder.proxy(HttpClient.Builder.NO_PROXY);
    builder.version(isSecure ? HttpClient.Version.HTTP_2 : HttpClient.Version.HTTP_1_1);
    SSLContext context = isSecure ? tls.get() : unusedTls();
    context = context == null ? SSLContext.getDefault() : context;
    builder.sslContext(
        target.equals(endpoint) ? context : NamedTls.of(context, endpoint.getHost()));
    return builder.build();
  }

  /** HttpClient would otherwise read the JVM's whole trust store, even without TLS. */
  private static SSLContext unusedTls() throws GeneralSecurityException {
    SSLContext context = SSLContext.getInstance("TLS");
    context.init(null, new TrustManager[0], null);
    return context;
  }

  /**
   * Before Java 21 an HttpClient has no close, and keeps its thread and sockets until it is
   * collected. An interrupt of that thread ends it earlier. Call this on the thread that has built
   * the client.
   */
  private static AutoCloseable closer(HttpClient http) {
    if (http instanceof AutoCloseable closeable) {
      return closeable;
    }
    String name = http.toString().replaceFirst(".*\\((\\d+)\\)", "HttpClient-$1-SelectorManager");
    Thread[] all = new Thread[2 * Thread.activeCount()];
    for (int index = Thread.enumerate(all) - 1; index >= 0; index--) {
      if (name.equals(all[index].getName())) {
        return all[index]::interrupt;
      }
    }
    return () -> {};
  }

  private static String describe(Exception failure) {
    Throwable root = failure;
    while (root.getCause() != null) {
      root = root.getCause();
    }
    if (failure instanceof ConnectException) {
      return "cannot connect: " + (root.getMessage() == null ? "refused or unreachable" : root);
    }
    boolean isUntrusted =
        failure instanceof SSLHandshakeException && failure.toString().contains("PKIX");
    return failure + (isUntrusted ? "; set ETCDCTL_CACERT to the cluster's CA" : "");
  }

  private static Answer readStream(Body body, Connection.Listener listener)
      throws IOException, InterruptedException {
    for (String line = body.line(); line != null; line = body.line()) {
      Json json = Json.parse(line);
      if (!json.has("result")) {
        return Answer.of(Answer.FAILED, line);
      } else if (!listener.message(json.get("result"))) {
        break;
      }
    }
    return Answer.of(Answer.BROKEN, "the stream has ended");
  }

  private record Client(HttpClient http, URI target, AutoCloseable closer) {}

  private final class HttpConnection implements Connection {
    private final URI endpoint;
    private volatile InetAddress address;
    private Client client;
    private boolean isClosed;

    HttpConnection(Address wanted) {
      endpoint = wanted.endpoint();
      address = wanted.ip();
    }

    @Override
    public Address address() {
      return new Address(endpoint, address);
    }

    @Override
    public Answer send(Request request, Listener listener) throws InterruptedException {
      try (var body = new Body(listener)) {
        Client ready = client();
        var post = HttpRequest.newBuilder(ready.target.resolve(request.route().path));
        post.POST(HttpRequest.BodyPublishers.ofString(request.body()));
        double limit = Math.min(listener.maxSilence(), Timing.MAX_ANSWER);
        post.timeout(Duration.ofNanos(Clock.nanos(limit)));
        post.header("Content-Type", "application/json");
        request.headers().forEach((name, values) -> values.forEach(it -> post.header(name, it)));
        // sendAsync would need the common pool, which the application may fill.
        HttpResponse<Body> response = ready.http.send(post.build(), body::after);
        if (response.statusCode() == 200 && request.route().isStream()) {
          return readStream(body, listener);
        }
        var headers = new HashMap<String, String>();
        response
            .headers()
            .map()
            .forEach((name, values) -> headers.put(name.toLowerCase(Locale.ROOT), values.get(0)));
        return Answer.of(response.statusCode(), body.rest(), headers);
      } catch (ConnectException
          | HttpConnectTimeoutException
          | UnknownHostException
          | URISyntaxException
          | GeneralSecurityException unsent) {
        return Answer.of(Answer.UNDONE, describe(unsent));
      } catch (IOException | UncheckedIOException broken) {
        return Answer.of(Answer.BROKEN, describe(broken));
      }
    }

    /** The first request is alone on its connection, but the close can come at any time. */
    private synchronized Client client()
        throws IOException, URISyntaxException, GeneralSecurityException, InterruptedException {
      if (isClosed) {
        throw new ConnectException("the connection was given up");
      }
      if (client == null) {
        URI target = choose();
        HttpClient http = build(endpoint, target);
        client = new Client(http, target, closer(http));
      }
      return client;
    }

    /**
     * HttpClient uses only the first address of a name, so connections take turns at the others.
     */
    private URI choose() throws UnknownHostException, URISyntaxException, InterruptedException {
      boolean isResolved = refresh(endpoint);
      List<InetAddress> all = known(endpoint);
      if (address == null || !all.contains(address)) {
        int turn =
            turns.compute(endpoint, (it, last) -> last == null ? 0 : (last + 1) % all.size());
        address = all.get(turn);
      }
      if (isResolved && address.equals(lastAddresses.get(endpoint)[0])) {
        return endpoint;
      }
      String host = address.getHostAddress();
      return new URI(endpoint.getScheme(), null, host, endpoint.getPort(), null, null, null);
    }

    @Override
    public void close() {
      threads.execute(this::closeNow);
    }

    private synchronized void closeNow() {
      isClosed = true;
      try {
        if (client != null) {
          client.closer.close();
        }
      } catch (Exception fault) {
        threads.warn("fault", "a connection is left open: " + fault);
      }
    }
  }
}
