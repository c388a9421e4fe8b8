package holdfast.client;

import static java.util.stream.Collectors.joining;

import java.lang.StackWalker.StackFrame;
import java.util.List;
import java.util.Optional;
import java.util.function.Predicate;

/**
 * Warns once of a wait that lasts long, so that two such lines in a log show a deadlock. The answer
 * to each poll names the holder, so this makes no requests. Only the waiting thread uses it.
 */
final class LongWait {
  private static final int SECONDS = 30;

  private final Core core;
  private final String name;
  private double warnAt;
  private Json busy = new Json(null);

  /** A standby never warns, and a wait that ends by then names the holder in its error. */
  LongWait(Core core, String name, double endsAt, boolean isStandby) {
    this.core = core;
    this.name = name;
    double longAt = core.clock.now() + SECONDS;
    warnAt = isStandby || endsAt <= longAt ? Clock.NEVER : longAt;
  }

  /** A poll has not got the lock. */
  void noteBusy(Json answer) {
    busy = answer;
  }

  void warnIfDue() {
    if (core.clock.now() >= warnAt) {
      warnAt = Clock.NEVER;
      String text = "still waiting for lock \"" + name + "\" after " + SECONDS + " s";
      core.threads.warn("waiting", text + holder() + ownLocks() + origin());
    }
  }

  private String holder() {
    Json holder = busy.get("holder");
    return busy.has("holder")
        ? "; it is held by " + holder.text("owner") + " (token " + holder.text("token") + ")"
        : "; its holder is unknown";
  }

  private String ownLocks() {
    List<Hold> own = core.holds.of(Thread.currentThread());
    return own.isEmpty()
        ? ""
        : own.stream()
            .map(it -> "\"" + it.name + "\"")
            .collect(joining(", ", "; this caller holds ", ""));
  }

  private static String origin() {
    Predicate<StackFrame> isEntry = it -> Lock.class.getName().equals(it.getClassName());
    Optional<StackFrame> site =
        StackWalker.getInstance()
            .walk(frames -> frames.dropWhile(isEntry.negate()).dropWhile(isEntry).findFirst());
    String thread = " in the thread \"" + Thread.currentThread().getName() + "\"";
    return "; it asked" + site.map(it -> " at " + it).orElse("") + thread;
  }
}
