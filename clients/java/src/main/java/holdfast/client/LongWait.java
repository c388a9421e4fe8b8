package holdfast.client;

import static java.util.stream.Collectors.joining;

import java.lang.System.Logger.Level;
import java.util.List;
import java.util.function.Predicate;
import java.util.stream.Stream;

/**
 * The warning of a wait that lasts long. Two such lines in a log show a deadlock. The text is made
 * on the thread of the log, so a quick grant costs no stack trace.
 */
final class LongWait {
  static final int SECONDS = 30;

  private LongWait() {}

  static void warn(Core core, Ticket ticket, Json obstacle) {
    String start = "still waiting for lock " + ticket.names() + " after " + SECONDS + " s";
    core.threads.log(
        Level.WARNING,
        "waiting",
        () -> start + holder(obstacle) + ownLocks(core, ticket.caller) + origin(ticket.caller));
  }

  private static String holder(Json obstacle) {
    Json holder = obstacle.get("holder");
    return obstacle.has("holder")
        ? "; it is held by " + holder.text("owner") + " (token " + holder.text("token") + ")"
        : "; its holder is unknown";
  }

  private static String ownLocks(Core core, Thread caller) {
    List<Hold> own = core.holds.of(caller);
    return own.isEmpty()
        ? ""
        : own.stream()
            .map(it -> it.ticket.names())
            .collect(joining(", ", "; this caller holds ", ""));
  }

  /** The caller of a wait without a thread has continued, so that has no place in the code. */
  private static String origin(Thread caller) {
    Predicate<StackTraceElement> isEntry = it -> Lock.class.getName().equals(it.getClassName());
    String site =
        Stream.of(caller.getStackTrace())
            .dropWhile(isEntry.negate())
            .dropWhile(isEntry)
            .findFirst()
            .map(it -> " at " + it)
            .orElse("");
    return "; it asked" + site + " in the thread \"" + caller.getName() + "\"";
  }
}
