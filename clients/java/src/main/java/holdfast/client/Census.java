package holdfast.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import holdfast.client.HoldfastException.InvalidArgument;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.Request.Route;
import java.net.URI;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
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

  private final Context context;
  private final Clock clock;
  private final Trouble trouble = new Trouble();

  Census(Context context) {
    this.context = context;
    clock = context.clock();
  }

  /** Returns the cluster's name when most have answered, or when the others are silent for long. */
  String take(double deadline) throws InterruptedException {
    List<URI> endpoints = context.settings().endpoints;
    List<URI> asked =
        endpoints.size() > 1 ? endpoints : Collections.nCopies(QUESTIONS, endpoints.get(0));
    var answers = new ExecutorCompletionService<Vote>(context.threads());
    var questions = asked.stream().map(it -> answers.submit(() -> ask(it, deadline))).toList();
    var votes = new ArrayList<Vote>();
    try {
      double until = deadline;
      double straggling = (deadline - clock.now()) / STRAGGLERS;
      while (votes.size() < asked.size()) {
        Future<Vote> answer = answers.poll((long) ((until - clock.now()) * 1e9), NANOSECONDS);
        if (answer == null) {
          break;
        }
        votes.add(answer.get());
        if (votes.stream().map(Vote::cluster).distinct().count() > 1) {
          throw new InvalidArgument("the endpoints reach different clusters: " + votes);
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
      HoldfastException failure = trouble.toException("no response from " + endpoints);
      throw votes.isEmpty() && failure instanceof Unavailable
          ? new Unavailable(failure.getMessage() + "; check the endpoints or ETCDCTL_ENDPOINTS")
          : failure;
    }
    return votes.get(0).cluster;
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
    var timing = new Timing(context.settings().ttl);
    double beganAt = clock.now();
    while (true) {
      Connection connection = context.dialer().open(endpoint);
      try {
        Answer answer = connection.send(Request.QUESTION, Request.QUESTION.headers());
        if (!answer.cluster().isEmpty()) {
          return new Vote(endpoint, answer.cluster());
        }
        trouble.add(endpoint, suggestTls(endpoint, answer), answer.verdict(Route.QUESTION));
      } finally {
        connection.close();
      }
      double now = clock.now();
      clock.sleep(now + timing.backoff(deadline - now, now - beganAt, Math.random()), () -> {});
    }
  }
}
