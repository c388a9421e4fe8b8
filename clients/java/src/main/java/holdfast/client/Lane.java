package holdfast.client;

import holdfast.client.Answer.Verdict;
import holdfast.client.Identity.Home;
import java.net.URI;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.function.Consumer;
import java.util.function.DoubleSupplier;

/**
 * Keeps a member for requests, and searches for another one when that fails, once for all of them.
 * The threads that want to send drive the search, so an idle client makes no connections.
 *
 * <p>Each request runs on a thread of the client, so an interrupt of its caller reaches no socket.
 * A link gets a password only after its first socket has named the client's cluster. HttpClient
 * opens further sockets to that address without the question. Each request names the cluster, so a
 * foreign member there receives the password, but does nothing.
 */
final class Lane {
  /** Further requests get a further link, because nginx allows only 128 streams on one. */
  private static final int MAX_STREAMS = 100;

  private final Cluster cluster;
  private final String purpose;
  private final Clock clock;
  private final List<URI> endpoints;
  private final DoubleSupplier stopAt;
  private final Search search;
  private final Optional<Failback> failback;
  private final Signal changed = new Signal();
  private final List<Link> links = new ArrayList<>();
  private final List<Exchange> probes = new ArrayList<>();

  /** Links whose members have only refused, by address. The search uses them again. */
  private final Map<Integer, Link> refusing = new HashMap<>();

  private String trouble = "no response";
  private boolean isDisconnected;
  private boolean isClosed;

  /** The purpose names its requests in the log. */
  private Lane(Cluster cluster, String purpose, DoubleSupplier stopAt, boolean returns) {
    this.purpose = purpose;
    this.cluster = cluster;
    this.stopAt = stopAt;
    clock = cluster.context.clock();
    endpoints = cluster.context.settings().endpoints;
    search = new Search(endpoints.size());
    failback = returns ? Optional.of(new Failback(cluster, this::adopt)) : Optional.empty();
  }

  /** It stays with a member for as long as that serves. */
  static Lane forCalls(Cluster cluster) {
    return new Lane(cluster, "calls", () -> Clock.NEVER, false);
  }

  /**
   * It returns to the preferred member. The supplier gives the time at which the first work that
   * depends on this lane must stop.
   */
  static Lane forRenewals(Cluster cluster, DoubleSupplier stopAt) {
    return new Lane(cluster, "renewals", stopAt, true);
  }

  /**
   * Sends the request if there is a member. Otherwise it searches for a moment, and returns null.
   *
   * @param then gets the exchange on its thread, unless that is aborted
   */
  Exchange trySend(Request request, Home home, double until, Consumer<Exchange> then)
      throws InterruptedException {
    CountDownLatch change;
    double dueAt;
    synchronized (this) {
      Link link = usableLink();
      if (link != null) {
        return start(link, request, home, then);
      }
      reportOutage();
      search
          .begin(clock.now(), stopAt.getAsDouble(), cluster.timing)
          .ifPresent(address -> probe(address, home));
      change = changed.next();
      dueAt = search.dueAt();
    }
    clock.awaitBriefly(change, Math.min(until, dueAt));
    return null;
  }

  synchronized void endPauseBy(double time) {
    if (search.endPauseBy(time)) {
      changed.fire();
    }
  }

  /** The latest failure, for messages. */
  synchronized String trouble() {
    return trouble;
  }

  /** Each connection ends with its last request. */
  synchronized void close() {
    isClosed = true;
    dropLinks();
  }

  private void dropLinks() {
    endSearch();
    var open = List.copyOf(links);
    links.clear();
    open.forEach(this::closeIfUnused);
  }

  private Link usableLink() {
    return links.stream().filter(it -> it.requests < MAX_STREAMS).findFirst().orElse(null);
  }

  /** A wait without a limit has no error that could show an outage. */
  private void reportOutage() {
    if (!isDisconnected && links.isEmpty() && search.isOutage(clock.now())) {
      isDisconnected = true;
      String text = "no member serves this client's %s, and it keeps trying: %s";
      cluster.context.threads().warn("disconnected", text.formatted(purpose, trouble));
    }
  }

  private void reportService(Link link) {
    if (isDisconnected) {
      isDisconnected = false;
      String text = endpoints.get(link.address) + " serves this client's " + purpose + " again";
      cluster.context.threads().warn("connected", text);
    }
  }

  private void probe(int address, Home home) {
    // Behind a proxy, a silent member of the client's cluster may take turns with a foreign one.
    probes.forEach(silent -> cluster.identity.observe(silent.link.address, "", clock.now()));
    Link link = refusing.remove(address);
    if (link == null) {
      link = new Link(address, cluster.context.dialer().open(endpoints.get(address)));
    }
    boolean isStarted = false;
    try {
      probes.add(start(link, Request.QUESTION, home, it -> {}));
      isStarted = true;
    } finally {
      // The process may be unable to start a thread.
      if (!isStarted) {
        search.ended(address);
      }
    }
  }

  private Exchange start(Link link, Request request, Home home, Consumer<Exchange> then) {
    var exchange = new Exchange(link, request, home, then);
    cluster.context.threads().execute(exchange.task);
    link.requests++;
    return exchange;
  }

  /** The answer is null if the exchange was aborted. */
  private synchronized void finish(Exchange exchange, Answer answer) {
    Link link = exchange.link;
    link.requests--;
    boolean isProbe = probes.remove(exchange);
    if (isProbe) {
      search.ended(link.address);
    }
    if (answer != null && !isClosed) {
      if (isProbe) {
        probed(link, answer);
      } else if (exchange.verdict() == Verdict.SERVED) {
        served(link, clock.now() - exchange.sentAt - exchange.request.waitSeconds());
      } else if (links.contains(link)) {
        refused(link, answer, exchange.verdict());
      }
    }
    closeIfUnused(link);
    changed.fire();
  }

  private void probed(Link link, Answer answer) {
    cluster.observe(link.address, answer);
    if (!answer.cluster().equals(cluster.identity.home().name())) {
      failed(link, answer.message());
    } else if (usableLink() == null) {
      links.add(link);
      failback.ifPresent(Failback::moved);
    }
  }

  private void served(Link link, double took) {
    cluster.identity.served(clock.now());
    // A late answer that comes before another member ends the search.
    if (link.isLate && links.isEmpty()) {
      links.add(link);
    }
    link.isLate = false;
    link.hasMetWrongMember = false;
    if (links.contains(link) && usableLink() != null) {
      reportService(link);
      endSearch();
    }
    // Further links only take the requests for which the first has no stream.
    if (links.indexOf(link) == 0) {
      failback.ifPresent(it -> it.served(link.address, link.connection, took));
    }
  }

  /** Sends further requests to the preferred member. Those that are open continue. */
  private synchronized void adopt(Connection preferred) {
    if (isClosed) {
      preferred.close();
      return;
    }
    dropLinks();
    links.add(new Link(0, preferred));
    search.returned();
    failback.ifPresent(Failback::moved);
    changed.fire();
  }

  private void refused(Link link, Answer answer, Verdict verdict) {
    cluster.observe(link.address, answer);
    boolean isDirect = endpoints.size() >= Search.MIN_DIRECT_ADDRESSES;
    boolean isWrongMember = verdict == Verdict.NOT_HOLDFAST || !answer.cluster().isEmpty();
    // A proxy that takes turns could give each question to one member, and each request to another.
    if (!isDirect && isWrongMember && !link.hasMetWrongMember) {
      link.hasMetWrongMember = true;
      return;
    }
    links.remove(link);
    boolean isFromOwnMember = answer.json().has("error") && answer.cluster().isEmpty();
    if (isFromOwnMember && isDirect) {
      refusing.putIfAbsent(link.address, link);
    }
    failed(link, answer.message());
  }

  private void failed(Link link, String why) {
    trouble = endpoints.get(link.address) + ": " + why;
    search.failed(clock.now(), stopAt.getAsDouble(), cluster.timing, Math.random());
    if (cluster.identity.isInquiring()) {
      search.endPauseBy(clock.now() + Identity.INQUIRY_PAUSE);
    }
  }

  private synchronized void giveUp(Link link) {
    if (links.remove(link)) {
      link.isLate = true;
      failed(link, "no response in time");
      closeIfUnused(link);
      changed.fire();
    }
  }

  private void endSearch() {
    search.served();
    List.copyOf(probes).forEach(Exchange::abort);
    var kept = List.copyOf(refusing.values());
    refusing.clear();
    kept.forEach(this::closeIfUnused);
  }

  private void closeIfUnused(Link link) {
    if (link.requests == 0 && !links.contains(link) && !refusing.containsValue(link)) {
      link.connection.close();
    }
  }

  private static final class Link {
    final int address;
    final Connection connection;
    int requests;
    boolean isLate;
    boolean hasMetWrongMember;

    Link(int address, Connection connection) {
      this.address = address;
      this.connection = connection;
    }
  }

  /** One request at one member. */
  final class Exchange {
    final Request request;
    final Home home;
    final double sentAt = clock.now();
    final CountDownLatch ended = new CountDownLatch(1);
    private final Link link;
    private final FutureTask<Answer> task;
    private volatile Answer answer;

    private Exchange(Link link, Request request, Home home, Consumer<Exchange> then) {
      this.link = link;
      this.request = request;
      this.home = home;
      task =
          new FutureTask<>(this::send) {
            @Override
            protected void done() {
              end(then);
            }
          };
    }

    /** Null until it has ended, and if it was aborted. */
    Answer answer() {
      return answer;
    }

    Verdict verdict() {
      return answer.verdict(request.route());
    }

    URI endpoint() {
      return endpoints.get(link.address);
    }

    /** Further requests go to another member. This one continues. */
    void markLate() {
      if (answer == null) {
        giveUp(link);
      }
    }

    /** Hangs up, unless the exchange has ended. */
    void abort() {
      task.cancel(true);
    }

    private Answer send() throws InterruptedException {
      return request.route() == Request.Route.QUESTION
          ? link.connection.send(request, request.headers())
          : cluster.send(link.connection, request, home);
    }

    private void end(Consumer<Exchange> then) {
      try {
        answer = task.isCancelled() ? null : Threads.uninterruptibly(this::result);
        finish(this, answer);
        if (answer != null) {
          then.accept(this);
        }
      } finally {
        ended.countDown();
      }
    }

    private Answer result() throws InterruptedException {
      try {
        return task.get();
      } catch (ExecutionException fault) {
        return Answer.of(Answer.BROKEN, fault.getCause().toString());
      }
    }
  }
}
