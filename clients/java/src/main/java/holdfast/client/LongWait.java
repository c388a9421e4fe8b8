package holdfast.client;

import static java.util.stream.Collectors.joining;

import java.lang.System.Logger.Level;
import java.util.List;

/**
 * The warnings of a wait that lasts long, in the waiter's process and in the holder's. Two lines of
 * waiters in a log show a deadlock. The texts are made on the thread of the log.
 */
final class LongWait {
  static final int SECONDS = 30;

  private LongWait() {}

  static void warnWaiter(Core core, Ticket ticket) {
    LockEvent.Obstacle obstacle = ticket.obstacle;
    core.threads.log(
        Level.WARNING,
        "waiting",
        () ->
            "still waiting for lock %s after %s s; %s%s; it asked %s"
                .formatted(
                    ticket.labelled(),
                    SECONDS,
                    Waits.describe(obstacle),
                    ownLocks(core, ticket.caller),
                    ticket.origin()));
  }

  static void warnHolder(Core core, Ticket ticket, Json blocking) {
    long held = Math.round(core.clock.now() - ticket.hold.grantedAt);
    core.threads.log(
        Level.WARNING,
        "blocking",
        () ->
            "%s%s has kept others waiting for %s s; it was taken %s s ago %s; %s"
                .formatted(
                    Text.quoted(blocking.name("name")),
                    Labels.suffix(ticket.label),
                    blocking.integer("waited_ms") / 1000,
                    held,
                    ticket.origin(),
                    waiters(blocking)));
  }

  private static String ownLocks(Core core, Thread caller) {
    List<Hold> own = core.holds.of(caller);
    return own.isEmpty()
        ? ""
        : own.stream()
            .map(it -> it.ticket.names())
            .collect(joining(", ", "; this caller holds ", ""));
  }

  private static String waiters(Json blocking) {
    String counts =
        blocking.integer("waiting")
            + " still waiting and "
            + blocking.integer("gave_up")
            + " given up";
    Json waiter = blocking.get("waiter");
    return blocking.has("waiter")
        ? counts
            + ", such as "
            + Text.quoted(waiter.text("owner"))
            + Labels.suffix(waiter.text("label"))
        : counts;
  }
}
