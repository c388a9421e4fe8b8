package holdfast.client;

import holdfast.client.Connection.Listener;
import holdfast.client.Request.Route;
import holdfast.client.Ticket.Want;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;

/**
 * Reports the holds that the client has given up by its own clock, once their places have left. The
 * cluster would otherwise record them as released. A whole fleet may report after an outage, so a
 * client makes one call at a time, and soon gives up. It belongs to the session's thread.
 */
final class LossReports {
  /** As many as a session has places. Further ones replace the oldest. */
  private static final int MAX_WAITING = 10_000;

  /** The members' limit for one call. */
  private static final int MAX_HOLDS = 256;

  /** A call takes no further name beyond this size, so that it delays no renewal. */
  private static final int MAX_CHARS = 64 << 10;

  private static final int ATTEMPTS = 3;
  private static final double PAUSE = 1;
  private static final double MAX_ATTEMPT = 10;

  private record Loss(String name, long token, String cause) {}

  private final Cluster cluster;
  private final Runnable wake;
  private final Deque<Loss> waiting = new ArrayDeque<>();
  private Request request;
  private Future<?> attempt;
  private volatile boolean isAccepted;
  private int attempts;
  private double dueAt = Clock.LONG_AGO;

  LossReports(Cluster cluster, Runnable wake) {
    this.cluster = cluster;
    this.wake = wake;
  }

  /** It ignores null, and a hold that has ended in another way. */
  void add(Hold hold) {
    if (hold != null && hold.ownCause() != null) {
      for (Want want : hold.ticket.wants) {
        if (waiting.size() == MAX_WAITING) {
          waiting.remove();
        }
        waiting.add(new Loss(want.name(), hold.token, hold.ownCause()));
      }
    }
  }

  boolean isBusy() {
    return request != null || !waiting.isEmpty();
  }

  /** The link is that of the session, or null while it has none. */
  void advance(double now, Link link) {
    if (attempt != null && (attempt.isDone() || now >= dueAt)) {
      endAttempt(now);
    }
    if (attempt == null && isBusy() && link != null && now >= dueAt) {
      request = request == null ? nextRequest() : request;
      Request sent = request;
      attempts++;
      dueAt = now + MAX_ATTEMPT;
      link.retain();
      attempt =
          cluster
              .context
              .threads()
              .submit(
                  () -> isAccepted = cluster.send(link, sent, Listener.NONE).status() == 200,
                  () -> {
                    link.release();
                    wake.run();
                  });
    }
  }

  void close() {
    if (attempt != null) {
      attempt.cancel(true);
    }
  }

  private void endAttempt(double now) {
    attempt.cancel(true);
    attempt = null;
    dueAt = isAccepted || attempts == 1 ? now : now + PAUSE;
    if (!isAccepted && attempts == ATTEMPTS) {
      waiting.clear();
    }
    if (isAccepted || attempts == ATTEMPTS) {
      request = null;
      attempts = 0;
      isAccepted = false;
    }
  }

  private Request nextRequest() {
    List<Map<String, ?>> holds = new ArrayList<>();
    int chars = 0;
    while (!waiting.isEmpty() && holds.size() < MAX_HOLDS && chars < MAX_CHARS) {
      Loss loss = waiting.remove();
      chars += loss.name.length();
      holds.add(
          Map.of("name", Utf8.encodeKey(loss.name), "token", loss.token, "cause", loss.cause));
    }
    return new Request(Route.REPORT, Map.of("holds", holds));
  }
}
