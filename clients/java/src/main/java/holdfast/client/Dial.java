package holdfast.client;

import holdfast.client.Answer.Failure;
import holdfast.client.Login.Token;
import holdfast.client.Request.Route;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.Future;

/**
 * One attempt to reach a member, which may become the session's stream. It first connects, and then
 * listens. Its steps run on threads of the pool, and its fields belong to the session's thread.
 */
final class Dial {
  /** A session that has a token waits no longer for a new one. */
  private static final double MAX_LOGIN = 1;

  /** It is called on the threads of the pool. */
  interface Observer {
    void connected(Dial dial, Token token);

    void received(Dial dial, Json message);

    void failed(Dial dial, Answer answer);
  }

  /**
   * What to do before the Open or Attach.
   *
   * @param verifies whether the member must first name its cluster
   * @param probes whether it must first show its quorum
   * @param remembered the token that the session accepts, or null
   * @param logsIn whether to prefer a new token to that
   */
  record Plan(boolean verifies, boolean probes, Token remembered, boolean logsIn) {}

  final Link link;
  final double beganAt;

  /** When it has sent its Open or Attach, and when the first attempt of its race has. */
  double sentAt = Clock.NEVER;

  double firstSentAt;

  /** Its connection may be dead, so it leaves room for another. Its member may also be slow. */
  boolean isStale;

  Token token;

  /** The secret with which commands reach its stream. */
  String channel = "";

  private final Cluster cluster;
  private final Observer observer;
  private Future<?> task;

  /** Takes over the caller's use of the link. */
  Dial(Cluster cluster, Observer observer, Link link, double now) {
    this.cluster = cluster;
    this.observer = observer;
    this.link = link;
    beganAt = now;
  }

  Address address() {
    return link.address();
  }

  boolean hasSent() {
    return sentAt < Clock.NEVER;
  }

  void connect(Plan plan, boolean isHomeKnown) {
    start(
        () -> {
          try {
            if (!isHomeKnown) {
              // The search begins anew after this, on the connections of the census.
              cluster.discover();
              return Answer.SILENCE;
            } else if (plan.probes) {
              cluster.probe(link, Request.PROBE);
            } else if (plan.verifies) {
              cluster.verify(link);
            }
            observer.connected(this, tokenFor(plan));
            return null;
          } catch (Failure failure) {
            return failure.answer;
          }
        });
  }

  /** Sends the Open or the Attach. */
  void listen(Map<String, ?> first) {
    Request plain =
        new Request(Route.LISTEN, first)
            .with("grpc-metadata-holdfast-heartbeat", "true")
            .with("grpc-metadata-holdfast-can-move", "1");
    Request request =
        token.addTo(
            cluster.context.settings().isTtlOpen
                ? plain.with("grpc-metadata-holdfast-default-ttl", "1")
                : plain);
    start(() -> cluster.post(link, request, new Lines()));
  }

  /** Hangs up. */
  void end() {
    task.cancel(true);
    link.release();
  }

  /** The step returns its failure, or null. */
  private void start(Callable<Answer> step) {
    Answer[] failure = {Answer.SILENCE};
    task =
        cluster
            .context
            .threads()
            .submit(
                () -> failure[0] = step.call(),
                () -> {
                  if (failure[0] != null) {
                    observer.failed(this, failure[0]);
                  }
                });
  }

  private Token tokenFor(Plan plan) throws Failure, InterruptedException {
    if (plan.remembered == null) {
      return cluster.login.token(link, Clock.NEVER);
    }
    try {
      double until = cluster.context.clock().now() + MAX_LOGIN;
      return plan.logsIn ? cluster.login.token(link, until) : plan.remembered;
    } catch (Failure slowOrRefused) {
      return plan.remembered;
    }
  }

  private final class Lines implements Connection.Listener {
    private final String name = cluster.identity.home().name();

    /** The session decides when its member is late. */
    @Override
    public double maxSilence() {
      return Clock.NEVER;
    }

    @Override
    public boolean message(Json message) {
      link.cluster = name;
      link.heardAt = cluster.context.clock().now();
      cluster.identity.served(link.heardAt);
      observer.received(Dial.this, message);
      return true;
    }
  }
}
