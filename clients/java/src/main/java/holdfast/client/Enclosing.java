package holdfast.client;

import holdfast.client.Identity.Home;
import holdfast.client.Ticket.Want;
import java.util.List;
import java.util.concurrent.Callable;

/**
 * The holds whose work runs around the present code, the innermost first. Only these prove a
 * deadlock: another thread may be about to close the result of {@link Lock#acquire}.
 */
record Enclosing(Hold hold, Enclosing outer) {
  private static final ThreadLocal<Enclosing> INNERMOST = new ThreadLocal<>();

  static <T> Outcome<T> run(Hold hold, Callable<T> work) {
    Enclosing outer = INNERMOST.get();
    INNERMOST.set(new Enclosing(hold, outer));
    try {
      return Outcome.of(work);
    } finally {
      INNERMOST.set(outer);
    }
  }

  /** Throws if a request in that cluster would wait for ever for the work that makes it. */
  static void refuseDeadlock(Home cluster, List<Want> wants) {
    for (Want want : wants) {
      long weight = want.weight();
      long limit = want.limit();
      for (Enclosing it = INNERMOST.get(); it != null; it = it.outer) {
        for (Want own : it.placesIn(cluster)) {
          if (own.name().equals(want.name())) {
            weight += own.weight();
            limit = Math.min(limit, own.limit());
          }
        }
      }
      Settings.require(
          weight <= limit,
          "the enclosing work holds \""
              + want.name()
              + "\", and locks are not reentrant: pass its Held to the inner code");
    }
  }

  private List<Want> placesIn(Home cluster) {
    boolean blocks =
        cluster != null
            && cluster.name().equals(hold.home.name())
            && hold.caller() != null
            && !hold.isGone();
    return blocks ? hold.places().stream().map(Hold.Place::want).toList() : List.of();
  }
}
