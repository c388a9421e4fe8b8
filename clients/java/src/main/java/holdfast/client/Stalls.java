package holdfast.client;

import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/**
 * The members that have stalled. A client avoids one for twice as long after each further stall.
 */
final class Stalls {
  private static final double MIN_AVOIDANCE = 30;

  /** So long without a stall also resets the avoidance. */
  private static final double MAX_AVOIDANCE = 600;

  private record Stall(double at, double avoidance) {}

  private final Map<Address, Stall> stalls = new ConcurrentHashMap<>();

  /** The session and the calls may both notice one stall, which began at {@code silentSince}. */
  void note(Address address, double silentSince, double now) {
    stalls.values().removeIf(it -> now >= it.at + MAX_AVOIDANCE);
    stalls.merge(
        address,
        new Stall(now, MIN_AVOIDANCE),
        (last, first) ->
            last.at > silentSince
                ? last
                : new Stall(now, Math.min(2 * last.avoidance, MAX_AVOIDANCE)));
  }

  boolean isAvoided(Address address, double now) {
    Stall stall = stalls.get(address);
    return stall != null && now < stall.at + stall.avoidance;
  }

  /** Whether its member has stalled at another link since this one has last heard from it. */
  boolean concerns(Link link) {
    Stall stall = stalls.get(link.address());
    return stall != null && stall.at > link.heardAt;
  }
}
