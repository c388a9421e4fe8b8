package holdfast.client;

import java.net.InetAddress;
import java.net.URI;
import java.util.Set;

/**
 * Follows the addresses of the first endpoint's name, among which is the preferred one. It asks few
 * questions, because a whole fleet shares the name server. It belongs to the session's thread.
 */
final class Addresses {
  // The interval doubles after each unchanged answer.
  private static final double MIN_INTERVAL = 15;
  private static final double MAX_INTERVAL = 300;

  private final Cluster cluster;
  private Set<InetAddress> answer = Set.of();
  private boolean hadSeveral;
  private double interval = MIN_INTERVAL;
  private double lookedUpAt;

  Addresses(Cluster cluster) {
    this.cluster = cluster;
  }

  /** Looks the name up in the background, if it has had several addresses and that is due. */
  void lookUpIfDue(double now) {
    Connection.Dialer dialer = cluster.context.dialer();
    URI endpoint = cluster.endpoints.get(0);
    // New connections look the name up too.
    Set<InetAddress> latest = Set.copyOf(dialer.known(endpoint));
    if (!latest.equals(answer)) {
      interval = MIN_INTERVAL;
      lookedUpAt = now;
    }
    answer = latest;
    hadSeveral |= latest.size() > 1;
    if (hadSeveral && now >= lookedUpAt + interval) {
      interval = Math.min(2 * interval, MAX_INTERVAL);
      lookedUpAt = now;
      cluster.context.threads().submit(() -> dialer.lookUp(endpoint));
    }
  }
}
