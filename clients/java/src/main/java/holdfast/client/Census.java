package holdfast.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import holdfast.client.Answer.Failure;
import java.net.URI;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorCompletionService;
import java.util.concurrent.Future;

/** Asks all endpoints for their cluster at a client's start, before any password is sent. */
final class Census {
  /** A sole endpoint may be a proxy, so it is asked on this many connections. */
  private static final int QUESTIONS = 5;

  /** After most have answered, the others get the time limit divided by this. */
  private static final int STRAGGLERS = 50;

  private record Vote(URI endpoint, String cluster) {
    @Override
    public String toString() {
      return endpoint + " is of " + cluster;
    }
  }

  private final Cluster cluster;
  private final Context context;
  private final Clock clock;

  /** The endpoints whose latest answer was that of another kind of server. */
  private final Set<URI> others = ConcurrentHashMap.newKeySet();

  private volatile boolean hasMetOutage;

  Census(Cluster cluster) {
    this.cluster = cluster;
    context = cluster.context;
    clock = context.clock();
  }

  /** Returns the cluster's name when most have answered, or when the others are silent for long. */
  String take(double deadline) throws Failure, InterruptedException {
    List<URI> endpoints = cluster.endpoints;
    List<URI> asked =
        endpoints.size() > 1 ? endpoints : Collections.nCopies(QUESTIONS, endpoints.get(0));
    var answers = new ExecutorCompletionService<Vote>(context.threads());
    var questions = asked.stream().map(it -> answers.submit(() -> ask(it, deadline))).toList();
    var votes = new ArrayList<Vote>();
    try {
      double beganAt = clock.now();
      double until = deadline;
      double straggling = (deadline - beganAt) / STRAGGLERS;
      while (votes.size() < asked.size()) {
        double wait = Math.min(until - clock.now(), Clock.SLICE);
        Future<Vote> answer = answers.poll(Clock.nanos(wait), NANOSECONDS);
        // A proxy that is reloaded may lack its routes for a moment.
        boolean isHopeless =
            others.containsAll(endpoints) && clock.now() >= beganAt + Timing.PROMPT;
        boolean isOutdated = !endpoints.equals(cluster.endpoints);
        if (answer == null && (clock.now() >= until || isHopeless || isOutdated)) {
          break;
        } else if (answer == null) {
          continue;
        }
        votes.add(answer.get());
        if (votes.stream().map(Vote::cluster).distinct().count() > 1) {
          cluster.dropSpares();
          String text = "the endpoints reach different clusters: " + votes;
          throw new Failure(Answer.refusal("BAD_REQUEST", text));
        }
        if (votes.size() > asked.size() / 2) {
          until = Math.min(until, clock.now() + straggling);
        } else if (endpoints.size() > 1) {
          until = Math.min(until, clock.now() + Timing.PROMPT);
        }
      }
    } catch (ExecutionException fault) {
      throw new IllegalStateException(fault);
    } finally {
      questions.forEach(it -> it.cancel(true));
    }
    if (votes.size() <= (endpoints.size() > 1 ? 0 : QUESTIONS / 2)) {
      throw new Failure(failure(votes.isEmpty()));
    }
    return votes.get(0).cluster;
  }

  private Answer failure(boolean hasNoVote) {
    if (!others.isEmpty() && !hasMetOutage) {
      return Answer.refusal("CLUSTER_VERSION", cluster.trouble);
    }
    String advice = hasNoVote ? "; check the endpoints or ETCDCTL_ENDPOINTS" : "";
    return Answer.of(Answer.UNDONE, cluster.trouble + advice);
  }

  /** A port with TLS accepts a plain connection, and then breaks it. */
  private static Answer suggestTls(URI endpoint, Answer answer) {
    return answer.status() == Answer.BROKEN && "http".equals(endpoint.getScheme())
        ? Answer.of(
            Answer.BROKEN,
            answer.message() + "; the member may need https, or a proxy's port lacks HTTP/1.1")
        : answer;
  }

  /** Asks until it has a name, or is interrupted. */
  private Vote ask(URI endpoint, double deadline) throws InterruptedException {
    double beganAt = clock.now();
    while (true) {
      Link link = cluster.open(new Address(endpoint, null));
      try {
        Answer answer = link.connection.send(Request.QUESTION, Connection.Listener.NONE);
        if (!answer.cluster().isEmpty()) {
          link.cluster = answer.cluster();
          cluster.keepSpare(link.retain());
          return new Vote(endpoint, answer.cluster());
        }
        if (answer.isUnrouted()) {
          cluster.trouble = endpoint + " is not a member of Holdfast, but perhaps of etcd";
          others.add(endpoint);
        } else {
          cluster.trouble = endpoint + ": " + suggestTls(endpoint, answer).message();
          others.remove(endpoint);
          hasMetOutage = true;
        }
      } finally {
        link.release();
      }
      double now = clock.now();
      clock.sleep(
          now + cluster.timing.backoff(deadline - now, (now - beganAt) / 3, Math.random()),
          () -> {});
    }
  }
}
