package holdfast.client;

import static java.util.stream.Collectors.joining;

import holdfast.client.HoldfastException.LockLost;
import holdfast.client.HoldfastException.PermissionDenied;
import holdfast.client.Ticket.Relax;
import holdfast.client.Ticket.Role;
import holdfast.client.Ticket.Want;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.function.Predicate;
import java.util.function.Supplier;

/**
 * A client's requests for locks, in the present session and its successors. It turns them into
 * commands, and the responses into grants, failures and losses. It belongs to the session's thread.
 *
 * <p>A hold that is lost keeps its places until it is released, because its work may still run.
 */
final class Requests {
  /** Further commands wait here, so that a Ping is never behind many of them. */
  private static final int MAX_UNANSWERED = 256;

  private static final int MAX_UNANSWERED_BYTES = 64 << 10;

  /** The pause before a loop enters again after a refusal that passes. */
  private static final double REENTRY_PAUSE = 0.5;

  private record Command(String kind, Map<String, ?> fields, int bytes) {}

  final Waits waits;
  private final Core core;
  private final Defect defect;
  private final Set<Ticket> tickets = new LinkedHashSet<>();
  private final Map<Long, Ticket> byId = new HashMap<>();

  /** Those with a hold that is not lost. */
  private final Set<Ticket> holding = new HashSet<>();

  /** The waiters whose latest Enter has no response, or is not yet sent. */
  private final Set<Ticket> unheard = new HashSet<>();

  private final Set<Ticket> paused = new LinkedHashSet<>();

  /** The ids that may still have places, with what to do when those are gone. */
  private final Map<Long, Runnable> leaving = new HashMap<>();

  /** The released tickets among those. */
  private final Set<Ticket> released = new HashSet<>();

  // These end with a stream, and are by id.
  private final Set<Long> named = new TreeSet<>();
  private final Map<Long, Json> grants = new LinkedHashMap<>();
  private final Map<Long, List<Command>> unsent = new LinkedHashMap<>();
  private final Map<Long, Integer> unanswered = new HashMap<>();
  private int unansweredBytes;

  private boolean isAttached;
  private long lastId;
  private double reenterAt = Clock.NEVER;

  /** The highest token of all sessions, and of the earlier ones. */
  private long highestToken;

  private long highestEarlierToken;

  Requests(Core core) {
    this.core = core;
    defect = core.cluster.context.defect();
    waits = new Waits(core, this::fail);
  }

  boolean isEmpty() {
    return tickets.isEmpty();
  }

  boolean hasHolds() {
    return !holding.isEmpty();
  }

  /** Whether a healthy member would respond at once. */
  boolean expectsResponse() {
    return !unheard.isEmpty() || !leaving.isEmpty() || !unanswered.isEmpty();
  }

  void begin(Ticket ticket) {
    tickets.add(ticket);
    waits.begin(ticket);
    enter(ticket);
  }

  /** Ends a wait or a hold. Later calls do nothing. */
  void release(Ticket ticket) {
    if (!tickets.remove(ticket)) {
      return;
    }
    waits.end(ticket);
    ticket.answered.complete(null);
    endHold(ticket, () -> new LockLost("the lock " + ticket.names() + " is released"));
    if (ticket.hold == null && defect == Defect.CANCEL_WITHOUT_LEAVE) {
      byId.remove(ticket.id);
    }
    released.add(ticket);
    leave(
        ticket,
        () -> {
          released.remove(ticket);
          core.session.losses.add(ticket.hold);
          ticket.left.complete(true);
        });
  }

  void relax(Ticket ticket, Relax relax) {
    if (!holding.contains(ticket)) {
      relax.end().complete(() -> new LockLost("the lock " + ticket.names() + " is not held"));
      return;
    }
    ticket.relaxing.add(relax);
    if (isAttached) {
      queueRelax(ticket, relax);
    }
  }

  void failWaiters(Predicate<Ticket> applies, Supplier<HoldfastException> failure) {
    waiters().stream().filter(applies).forEach(it -> fail(it, failure));
  }

  /** The cluster has refused the session. */
  void refuseWaiters(Answer refusal) {
    waiters().forEach(it -> refuse(it, refusal));
  }

  /** The cluster has refused an Enter without reading it. */
  void refuseUnsent(long id, Answer refusal) {
    Ticket ticket = byId.get(id);
    if (ticket != null) {
      fail(ticket, refusal::toException);
    }
  }

  /** Ends all holds by the client's own clock. */
  void expire(double now) {
    for (Ticket ticket : List.copyOf(holding)) {
      ticket.hold.inspect(now);
      endHold(ticket, ticket.hold::lost);
    }
  }

  /** Looks at each hold's watchdog and thread. */
  void sweep(double now) {
    for (Hold hold : core.holds.all()) {
      hold.inspect(now);
      if (hold.isOverdue(now) && tickets.contains(hold.ticket)) {
        hold.revoke("the watchdog has released it");
        release(hold.ticket);
      }
    }
  }

  void loseAll(String reason) {
    tickets.stream().filter(it -> it.hold != null).toList().forEach(it -> lose(it, reason));
  }

  /** Only the waiters enter the next session. */
  void sessionEnded() {
    loseAll("its session has expired or was revoked");
    byId.values().forEach(it -> it.id = 0);
    byId.clear();
    List.copyOf(leaving.keySet()).forEach(this::hasLeft);
    waiters().forEach(this::enter);
    highestEarlierToken = highestToken;
  }

  /** The client has ended, so no further release will be confirmed. */
  void giveUp() {
    released.forEach(it -> it.left.complete(false));
  }

  void detached() {
    isAttached = false;
    named.clear();
    grants.clear();
    unsent.clear();
    unanswered.clear();
    unansweredBytes = 0;
  }

  /** A request that the member has not named before this has no places, and will get none. */
  void attached() {
    isAttached = true;
    leaving.keySet().stream().filter(it -> !named.contains(it)).toList().forEach(this::hasLeft);
    named.stream().filter(it -> !byId.containsKey(it)).forEach(this::queueLeave);
    for (Ticket ticket : List.copyOf(tickets)) {
      if (named.contains(ticket.id)) {
        ticket.relaxing.forEach(it -> queueRelax(ticket, it));
        continue;
      }
      byId.remove(ticket.id);
      ticket.id = 0;
      if (ticket.hold == null) {
        enter(ticket);
      } else {
        lose(ticket, "another client has removed it");
      }
    }
    named.clear();
  }

  /** Applies a response about one request. */
  void receive(String kind, Json response) {
    long id = response.integer("id");
    unansweredBytes -= unanswered.getOrDefault(id, 0);
    unanswered.remove(id);
    Ticket ticket = byId.get(id);
    // Each Attach repeats the recent removals by force.
    if (!isAttached && (ticket != null || leaving.containsKey(id) || !"lost".equals(kind))) {
      named.add(id);
    }
    if (ticket == null) {
      if ("left".equals(kind) || "refused".equals(kind) && isAbout(response, "LEAVE")) {
        hasLeft(id);
      }
    } else if (ticket.hold == null) {
      answerWaiter(ticket, kind, response);
    } else {
      answerHolder(ticket, kind, response);
    }
  }

  /** Applies the response to an Explain. */
  void explained(Json obstacle) {
    Ticket ticket = byId.get(obstacle.integer("id"));
    if (ticket != null && ticket.hold == null) {
      Waits.noteObstacle(ticket, obstacle);
    }
  }

  /** Warns once that a hold keeps others waiting. Each stream and each leader repeats that. */
  void blocking(Json blocking) {
    Ticket ticket = byId.get(blocking.integer("id"));
    boolean isHeld = ticket != null && ticket.hold != null;
    if (isHeld && ticket.role == Role.LOCK && !ticket.isReportedAsBlocking) {
      ticket.isReportedAsBlocking = true;
      LongWait.warnHolder(core, ticket, blocking);
    }
  }

  /** Delivers grants and sends commands. Returns when it is due again. */
  double advance(double now, Lease lease, Channel channel) {
    if (now >= reenterAt) {
      reenterAt = Clock.NEVER;
      List.copyOf(paused).forEach(this::enter);
    }
    if (isAttached) {
      // A grant that comes after the lease's time waits for a renewal.
      if (now < lease.stopAt() && lease.home().equals(core.cluster.identity.home())) {
        grants.forEach((id, grant) -> grant(byId.get(id), grant, lease, now));
        grants.clear();
      }
      send(channel);
    }
    return reenterAt;
  }

  static boolean isAbout(Json refusal, String command) {
    return command.equals(refusal.text("command"));
  }

  static Answer refusal(Json refused) {
    return Answer.refusal(refused.text("reason"), refused.text("message"));
  }

  private void answerWaiter(Ticket ticket, String kind, Json response) {
    unheard.remove(ticket);
    Waits.noteObstacle(ticket, "busy".equals(kind) ? response : response.get("obstacle"));
    switch (kind) {
      case "queued" -> waits.setQueued(ticket, true);
      case "granted" -> {
        waits.setQueued(ticket, false);
        if (ticket.role != Role.MEMBER) {
          grants.put(ticket.id, response);
        }
      }
      case "asked" -> {
        if (ticket.role == Role.LEADER) {
          enterAgain(ticket);
        } else {
          ticket.asked.complete(ask(response));
        }
      }
      case "lost" -> removeWaiter(ticket, response);
      case "busy" -> {
        byId.remove(ticket.id);
        fail(ticket, () -> Waits.busy(ticket.names() + " is not free", ticket.obstacle));
      }
      case "refused" -> {
        byId.remove(ticket.id);
        refuse(ticket, refusal(response));
      }
      default -> {
        // No other response concerns a waiter.
      }
    }
  }

  private void removeWaiter(Ticket ticket, Json lost) {
    String cause = lost.text("cause");
    boolean isFinal =
        ticket.role == Role.LOCK && !"LEASE_ENDED".equals(cause)
            || ticket.role == Role.ONCE && "FORCED".equals(cause);
    if (isFinal) {
      String text = "the wait for " + ticket.labelled() + " has ended: " + reason(lost);
      fail(ticket, () -> new LockLost(text));
    } else {
      enterAgain(ticket);
    }
  }

  private void answerHolder(Ticket ticket, String kind, Json response) {
    if ("lost".equals(kind)) {
      lose(ticket, reason(response));
    } else if ("asked".equals(kind)) {
      ticket.hold.asked(ask(response));
    } else if ("granted".equals(kind) && response.integer("token") == ticket.hold.token) {
      // A Relax that has taken effect on an earlier stream is not repeated.
      ticket.hold.setPlaces(response);
      List<Relax> done = ticket.relaxing.stream().filter(it -> ticket.hold.has(it.want())).toList();
      ticket.relaxing.removeAll(done);
      done.forEach(it -> it.end().complete(null));
    } else if ("granted".equals(kind) || "queued".equals(kind)) {
      lose(ticket, "another client has removed it");
    } else if ("relaxed".equals(kind) && !ticket.relaxing.isEmpty()) {
      Relax relax = ticket.relaxing.remove();
      ticket.hold.relaxed(relax.want());
      relax.end().complete(null);
    } else if ("refused".equals(kind) && !ticket.relaxing.isEmpty()) {
      ticket.relaxing.remove().end().complete(refusal(response)::toException);
    }
  }

  private static Held.Ask ask(Json asked) {
    return new Held.Ask(asked.text("by"), asked.text("reason"));
  }

  private static String reason(Json lost) {
    return lost.has("reason") ? lost.text("reason") : "another client has removed it";
  }

  private void grant(Ticket ticket, Json grant, Lease lease, double now) {
    ticket.hold = new Hold(core, ticket, grant, lease, now);
    noteToken(ticket.hold.token);
    waits.end(ticket);
    holding.add(ticket);
    core.holds.add(ticket.hold);
    ticket.answered.complete(ticket.hold);
  }

  private void noteToken(long token) {
    if (token <= highestEarlierToken) {
      String text =
          "tokens have gone back from %s to %s: reset the fences outside Holdfast, which would"
              + " refuse the new holders";
      core.threads.warn("tokens_went_back", text.formatted(highestEarlierToken, token));
      highestToken = 0;
      highestEarlierToken = 0;
    }
    highestToken = Math.max(highestToken, token);
  }

  private void refuse(Ticket ticket, Answer refusal) {
    if (!ticket.role.isJob() && (refusal.isAlarm() || refusal.isOverload())) {
      leave(ticket, () -> {});
      paused.add(ticket);
      reenterAt = Math.min(reenterAt, core.clock.now() + REENTRY_PAUSE);
    } else if (refusal.isDenied()) {
      String prefixes =
          ticket.wants.stream().map(it -> "\"" + it.name() + "/\"").collect(joining(" and "));
      String text = refusal.message() + ": the user needs readwrite on the prefix " + prefixes;
      fail(ticket, () -> new PermissionDenied(text));
    } else if (refusal.isOverload()) {
      fail(ticket, () -> HoldfastException.Refused.passing(refusal.message()));
    } else {
      fail(ticket, refusal::toException);
    }
  }

  private void fail(Ticket ticket, Supplier<HoldfastException> failure) {
    ticket.failure = failure;
    release(ticket);
  }

  private void lose(Ticket ticket, String reason) {
    ticket.hold.revoke(reason);
    endHold(ticket, ticket.hold::lost);
    if (defect == Defect.LEAVE_BEFORE_RETURN) {
      leave(ticket, () -> {});
    }
  }

  private void endHold(Ticket ticket, Supplier<HoldfastException> reason) {
    holding.remove(ticket);
    ticket.relaxing.forEach(it -> it.end().complete(reason));
    ticket.relaxing.clear();
  }

  private List<Ticket> waiters() {
    return tickets.stream().filter(it -> it.hold == null).toList();
  }

  private void enterAgain(Ticket ticket) {
    leave(ticket, () -> {});
    enter(ticket);
  }

  /** Without a stream, it enters after the next Attach. */
  private void enter(Ticket ticket) {
    paused.remove(ticket);
    unheard.add(ticket);
    waits.setQueued(ticket, false);
    if (isAttached) {
      lastId++;
      ticket.id = lastId;
      byId.put(lastId, ticket);
      int bytes =
          ticket.wants.stream().mapToInt(it -> it.name().length() + it.value().length).sum();
      queue(lastId, new Command("enter", enterFields(ticket), bytes + ticket.label.length()));
    }
  }

  private Map<String, ?> enterFields(Ticket ticket) {
    var fields = new HashMap<String, Object>();
    fields.put("id", ticket.id);
    fields.put("wants", ticket.wants.stream().map(Want::fields).toList());
    fields.put("kind", ticket.role.kind().wireName);
    if (ticket.isTry()) {
      fields.put("only_if_free", true);
    }
    if (!ticket.label.isEmpty()) {
      fields.put("label", ticket.label);
    }
    if (ticket.observed != null || waits.needsObstacleAtOnce(ticket)) {
      fields.put("explain", true);
    }
    return fields;
  }

  /** Without a stream, the next Attach finds the places. */
  private void leave(Ticket ticket, Runnable then) {
    long id = ticket.id;
    ticket.id = 0;
    unheard.remove(ticket);
    paused.remove(ticket);
    waits.setQueued(ticket, false);
    grants.remove(id);
    List<Command> dropped = unsent.remove(id);
    boolean isUnsent = dropped != null && "enter".equals(dropped.get(0).kind);
    if (byId.remove(id) == null || isUnsent) {
      then.run();
      return;
    }
    leaving.put(id, then);
    if (isAttached) {
      queueLeave(id);
    }
  }

  private void hasLeft(long id) {
    Runnable then = leaving.remove(id);
    if (then != null) {
      then.run();
    }
  }

  private void queueLeave(long id) {
    queue(id, new Command("leave", Map.of("id", id), 0));
  }

  private void queueRelax(Ticket ticket, Relax relax) {
    var fields = new HashMap<String, Object>(relax.want().fields());
    fields.remove("value");
    fields.put("id", ticket.id);
    queue(ticket.id, new Command("relax", fields, 0));
  }

  private void queue(long id, Command command) {
    unsent.computeIfAbsent(id, it -> new ArrayList<>()).add(command);
  }

  private void send(Channel channel) {
    var next = unsent.entrySet().iterator();
    while (next.hasNext()
        && unanswered.size() < MAX_UNANSWERED
        && unansweredBytes < MAX_UNANSWERED_BYTES) {
      Map.Entry<Long, List<Command>> commands = next.next();
      for (Command command : commands.getValue()) {
        unanswered.merge(commands.getKey(), command.bytes, Integer::sum);
        unansweredBytes += command.bytes;
        channel.add(command.kind, command.fields);
      }
      next.remove();
    }
  }
}
