package holdfast.client;

import holdfast.client.Answer.Verdict;
import holdfast.client.Identity.Home;
import holdfast.client.Lane.Exchange;
import holdfast.client.Request.Route;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Renews all holds together when the first is due, on a thread and a lane of its own. A round that
 * is late continues beside the next one, and any answer counts from its own sending.
 */
final class Renewer {
  /** The members' limit for one request. */
  private static final int MAX_HANDLES = 256;

  /** A larger request needs a reservation of memory, for which it waits behind large messages. */
  private static final int MAX_BYTES = 16 << 10;

  private static final int ENVELOPE_BYTES = "{'handles':[]}".length();
  private static final int PUNCTUATION_BYTES = "'',".length();

  final Lane lane;
  private final Cluster cluster;
  private final Clock clock;
  private final Holds holds;
  private final Deque<List<Exchange>> lateRounds = new ArrayDeque<>();
  private final AtomicBoolean hasSearched = new AtomicBoolean();
  private List<Exchange> round = List.of();
  private double lateAt;
  private boolean isRepeating;
  private volatile double took;

  Renewer(Cluster cluster, Holds holds) {
    this.cluster = cluster;
    this.holds = holds;
    clock = cluster.context.clock();
    lane = Lane.forRenewals(cluster, holds::firstStopAt);
  }

  void step() throws InterruptedException {
    double now = clock.now();
    double dueAt =
        holds.all().stream().mapToDouble(it -> it.lease.renewAt(now)).min().orElse(Clock.NEVER);
    List<Exchange> open = round.stream().filter(it -> it.ended.getCount() > 0).toList();
    if (now < dueAt) {
      isRepeating = false;
      abortLateRounds(0);
      holds.renewals.sleepBriefly(clock, dueAt);
    } else if (open.isEmpty()) {
      renew();
    } else if (now < lateAt) {
      clock.awaitBriefly(open.get(0).ended, lateAt);
    } else {
      open.forEach(Exchange::markLate);
      lateRounds.add(open);
      round = List.of();
      abortLateRounds(Search.MAX_ATTEMPTS - 1);
    }
  }

  private void renew() throws InterruptedException {
    Home home = cluster.identity.home();
    double now = clock.now();
    holds.all().forEach(it -> it.inspect(now));
    var sent = new ArrayList<Exchange>();
    round = sent;
    for (List<Hold> part : batches(renewable(home, now))) {
      var request =
          new Request(Route.RENEW, Map.of("handles", part.stream().map(it -> it.handle).toList()));
      Exchange exchange = lane.trySend(request, home, Clock.NEVER, it -> apply(part, it));
      if (exchange == null) {
        hasSearched.set(true);
        break;
      }
      sent.add(exchange);
    }
    double patience = cluster.timing.renewalPatience(took);
    double hedgingDelay = Timing.hedgingDelay(holds.firstStopAt() - now, Timing.MAX_DELAY);
    lateAt = clock.now() + (isRepeating ? Math.min(patience, hedgingDelay) : patience);
    isRepeating |= !sent.isEmpty();
  }

  /** Those that are due come first, because a link may lack the streams for a whole round. */
  private Deque<Hold> renewable(Home home, double now) {
    var chosen = new ArrayDeque<Hold>();
    for (Hold hold : holds.all()) {
      double renewAt = hold.home.equals(home) ? hold.lease.renewAt(now) : Clock.NEVER;
      if (renewAt <= now) {
        chosen.addFirst(hold);
      } else if (renewAt < Clock.NEVER) {
        chosen.addLast(hold);
      }
    }
    return chosen;
  }

  private static List<List<Hold>> batches(Iterable<Hold> all) {
    var batches = new ArrayList<List<Hold>>();
    var batch = new ArrayList<Hold>();
    int roomBytes = 0;
    for (Hold hold : all) {
      // A handle is ASCII.
      int bytes = hold.handle.length() + PUNCTUATION_BYTES;
      if (bytes > roomBytes || batch.size() == MAX_HANDLES) {
        batch = new ArrayList<>();
        batches.add(batch);
        roomBytes = MAX_BYTES - ENVELOPE_BYTES;
      }
      batch.add(hold);
      roomBytes -= bytes;
    }
    return batches;
  }

  private void apply(List<Hold> part, Exchange exchange) {
    if (exchange.verdict() == Verdict.SERVED) {
      double now = clock.now();
      took = now - exchange.sentAt;
      List<Json> answers = exchange.answer().json().list("holds");
      for (int index = 0; index < part.size(); index++) {
        Json answer = answers.size() == part.size() ? answers.get(index) : new Json(null);
        part.get(index).renewed(answer, exchange.sentAt, now);
      }
      // Clients that have found a member at the same moment would otherwise renew in step.
      if (hasSearched.getAndSet(false)) {
        double share = Math.random();
        part.forEach(it -> it.lease.renewEarly(now, share));
      }
      holds.renewals.ringBy(Clock.LONG_AGO);
    }
  }

  private void abortLateRounds(int kept) {
    while (lateRounds.size() > kept) {
      lateRounds.remove().forEach(Exchange::abort);
    }
  }
}
