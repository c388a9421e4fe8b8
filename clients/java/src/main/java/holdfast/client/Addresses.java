package holdfast.client;

import java.net.InetAddress;
import java.net.URI;
import java.util.List;
import java.util.Set;

/**
 * Follows the addresses of a name with few questions to the name server, which a whole fleet
 * shares. One thread uses it at a time.
 */
final class Addresses {
  // The interval doubles after each unchanged answer.
  private static final double MIN_INTERVAL = 15;
  private static final double MAX_INTERVAL = 300;

  private final Connection.Dialer dialer;
  private final Clock clock;
  private final URI endpoint;
  private Set<InetAddress> answer = Set.of();
  private boolean hadSeveral;
  private double interval = MIN_INTERVAL;
  private double dueAt;

  Addresses(Context context, URI endpoint) {
    dialer = context.dialer();
    clock = context.clock();
    this.endpoint = endpoint;
  }

  /** Returns the addresses, after a look-up if the name has had several and one is due. */
  Set<InetAddress> get() throws InterruptedException {
    // New connections look the name up too.
    note(dialer.known(endpoint));
    if (hadSeveral && clock.now() >= dueAt) {
      schedule(Math.min(2 * interval, MAX_INTERVAL));
      note(dialer.lookUp(endpoint));
    }
    return answer;
  }

  private void note(List<InetAddress> addresses) {
    Set<InetAddress> latest = Set.copyOf(addresses);
    if (!latest.equals(answer)) {
      schedule(MIN_INTERVAL);
    }
    answer = latest;
    hadSeveral |= latest.size() > 1;
  }

  private void schedule(double next) {
    interval = next;
    dueAt = clock.now() + next;
  }
}
