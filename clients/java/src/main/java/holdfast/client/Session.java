package holdfast.client;

import holdfast.client.Identity.Home;
import holdfast.client.Login.Token;
import holdfast.client.Search.Need;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;

/**
 * The client's side of locks.proto's Session, over the two calls of channels.proto. It keeps one
 * session attached and renewed, and opens the next when that has ended. Its {@link Loop} runs all
 * private methods, and no code of the application.
 *
 * <ul>
 *   <li>A hold ends a grace before 95 % of the TTL have passed since the sending of the last
 *       answered renewal. That is checked before each event, so a late answer revives none.
 *   <li>Each race of Attaches has a higher epoch, and renews from its first sending. Only the
 *       messages of its winner are read.
 * </ul>
 */
final class Session {
  /** The part of the timeout for which a caller stays with a stream that does not answer. */
  private static final double PATIENT_SHARE = 0.4;

  /** How long an ended session waits for its reports and for the writer's revocation. */
  static final double FAREWELL = 1;

  private static final List<String> REQUEST_RESPONSES =
      List.of("queued", "granted", "busy", "refused", "relaxed", "asked", "lost", "left");

  /** Only a new stream can mend a refusal with one of these reasons. */
  private static final List<String> DOUBTS =
      List.of("SESSION_ENDED", "SUPERSEDED", "NO_LEADER", "STOPPING", "OUTCOME_UNKNOWN");

  /** It fires when the session is attached or refused. */
  final Signal changed = new Signal();

  /** Whether the cluster has confirmed the end of the closed session. */
  final CompletableFuture<Boolean> ended = new CompletableFuture<>();

  final LossReports losses;
  private final Core core;
  private final Cluster cluster;
  private final Loop loop;
  private final Requests requests;
  private final Search search;
  private final Vigil vigil;
  private final Addresses firstName;
  private final Dial.Observer observer = new Events();
  private final OldMembers oldMembers;
  private final Trouble trouble;
  private volatile Lease lease;
  private volatile Answer refusal;
  private double now;
  private Line line;
  private Home home;
  private long epoch;
  private long lastPing;

  /**
   * The token that the session accepts even if other calls refuse it, and whether to replace it.
   */
  private Token remembered;

  private boolean needsLogin;

  /** The cluster refuses the user, so only a new request begins a further attempt. */
  private boolean isIdle;

  /** A proxy has given the session to a frozen member, and may do so again. */
  private boolean hasStalled;

  /** How long the latest answer to an Open, Attach or Ping has taken. */
  private double took;

  private double expectingSince = Clock.NEVER;
  private double sweptAt = Clock.LONG_AGO;
  private boolean isClosing;
  private double closeBy = Clock.NEVER;
  private CountDownLatch revocation;
  private boolean isOver;

  Session(Core core) {
    this.core = core;
    cluster = core.cluster;
    loop = new Loop(core.clock, new Steps());
    requests = new Requests(core);
    search = new Search(cluster);
    vigil = new Vigil(cluster, loop, this::stalled);
    losses = new LossReports(cluster, () -> loop.execute(() -> {}));
    firstName = new Addresses(cluster);
    oldMembers = new OldMembers(cluster);
    trouble = new Trouble(cluster);
  }

  void start() {
    loop.start(core.threads);
  }

  /** Null without a session. */
  Lease lease() {
    return lease;
  }

  /** Why the session is not attached, or why its member is late. */
  Optional<String> trouble() {
    return trouble.get();
  }

  /** Why the cluster has refused the latest attempt to open a session, or null. */
  Answer refusal() {
    return refusal;
  }

  /** Tries again after a refusal. */
  void wake() {
    loop.execute(
        () -> {
          isIdle = false;
          refusal = null;
        });
  }

  void begin(Ticket ticket) {
    loop.execute(
        () -> {
          if (isClosing || !core.holds.admits(ticket.caller, ticket.role)) {
            ticket.failure = Holds::closed;
            ticket.answered.complete(null);
            ticket.left.complete(true);
          } else {
            isIdle = false;
            requests.begin(ticket);
          }
        });
  }

  void release(Ticket ticket) {
    loop.execute(() -> requests.release(ticket));
  }

  void relax(Ticket ticket, Ticket.Relax relax) {
    loop.execute(() -> requests.relax(ticket, relax));
  }

  /** Ends the waits that a drain does not admit. */
  void drain() {
    loop.execute(
        () -> {
          Set<Thread> working = core.holds.threadsOfJobs();
          requests.failWaiters(
              it -> !it.role.isJob() || !working.contains(it.caller), Holds::closed);
        });
  }

  /** Ends all waits and stops all work. The session ends when that has returned. */
  void close() {
    loop.execute(
        () -> {
          if (!isClosing) {
            isClosing = true;
            search.resetBackoff(now);
            requests.failWaiters(it -> true, Holds::closed);
            core.holds.all().forEach(it -> it.stop(Holds::closed));
          }
        });
  }

  private double advance() {
    if (isOver) {
      return sayFarewell();
    }
    if (now >= sweptAt + Clock.SLICE) {
      sweptAt = now;
      sweep();
    }
    if (now >= lateAt()) {
      line.isOverdue = true;
      trouble.note(line.dial.address(), Answer.SILENCE, now);
    }
    boolean isAttached = line != null && line.isAttached;
    Channel channel = isAttached ? line.channel : null;
    double dueAt = requests.waits.advance(now, isAttached && !line.isOverdue ? channel : null);
    dueAt = Math.min(dueAt, requests.advance(now, lease, channel));
    if (isClosing) {
      advanceClose();
    }
    if (isOver) {
      return now;
    }
    boolean expects = requests.expectsResponse() || lease == null || closeBy < Clock.NEVER;
    expectingSince = expects ? Math.min(expectingSince, now) : Clock.NEVER;
    if (isAttached) {
      dueAt = Math.min(dueAt, advanceLine());
    }
    losses.advance(now, isAttached ? line.dial.link : null);
    dueAt = Math.min(dueAt, advanceSearch());
    Dial watched = line == null ? search.newest() : line.dial;
    Channel own = line == null ? null : line.channel;
    boolean hasQueued = requests.waits.hasQueued();
    dueAt = Math.min(dueAt, vigil.watch(now, watched, own, expectingSince, hasQueued));
    return Math.min(Math.min(dueAt, closeBy), Math.min(lateAt(), stopAt()));
  }

  private void sweep() {
    requests.sweep(now);
    cluster.context.credentials().warnIfHanging(now, core.threads);
    if (line != null && line.isAttached) {
      cluster.login.switchIfDue(line.dial.link, now);
    }
    if (!isIdle) {
      trouble.warnIfLong(now);
    }
  }

  private double advanceLine() {
    double pingAt = line.pingAt(lease, cluster.timing, expectingSince, patience());
    if (now >= pingAt) {
      lastPing++;
      line.sentAt = now;
      line.channel.add("ping", Map.of("id", lastPing));
      pingAt = Clock.NEVER;
    }
    return Math.min(pingAt, line.channel.flush(now));
  }

  /** When the work of the holds must stop. */
  private double stopAt() {
    return requests.hasHolds() ? lease.stopAt() : Clock.NEVER;
  }

  private double patience() {
    double share = PATIENT_SHARE * core.settings.timeout;
    return isClosing ? Math.min(share, Timing.PROMPT) : Math.max(share, slowLimit());
  }

  private double slowLimit() {
    return cluster.timing.slowAnswerLimit(took, requests.hasHolds());
  }

  private double lateAt() {
    if (line == null || cluster.context.defect() == Defect.IGNORE_SILENCE) {
      return Clock.NEVER;
    }
    double limit = Math.max(cluster.timing.answerLimit(), slowLimit());
    return line.lateAt(limit, expectingSince, patience());
  }

  private void advanceClose() {
    if (!requests.isEmpty()) {
      return;
    } else if (revocation == null) {
      closeBy = now + core.settings.timeout;
      revocation = core.revokeWriter(() -> loop.execute(() -> {}));
    }
    // An Open that is under way creates a lease, which would otherwise stay for its TTL.
    boolean mayHaveLease = lease != null || line != null && !line.isAttached && !line.isOverdue;
    if (!mayHaveLease || isIdle || now >= closeBy) {
      isOver = true;
      closeBy = now + FAREWELL;
      search.end();
      vigil.cancel();
      requests.giveUp();
    } else if (line != null && line.isAttached && !line.isCloseSent) {
      line.isCloseSent = true;
      line.sentAt = Math.min(line.sentAt, now);
      line.channel.add("close", Map.of());
    }
  }

  /** The last reports need the link of the stream, so that stays until here. */
  private double sayFarewell() {
    Link link = line == null ? null : line.dial.link;
    losses.advance(now, link);
    if (now < closeBy && (losses.isBusy() && link != null || revocation.getCount() > 0)) {
      return closeBy;
    }
    losses.close();
    disconnect();
    ended.complete(lease == null || isIdle);
    return Clock.NEVER;
  }

  private Need need() {
    if (isIdle || isClosing && lease == null) {
      return Need.NONE;
    } else if (line == null || line.isOverdue) {
      return lease == null ? Need.OPEN : Need.ATTACH;
    } else if (!line.isAttached || line.isCloseSent) {
      return Need.NONE;
    } else if (now < line.moveUntil) {
      return Need.MOVE;
    } else if (hasNewPassword()) {
      return Need.LOGIN;
    }
    return now < line.returnUntil && !isClosing ? Need.RETURN : Need.NONE;
  }

  private boolean hasNewPassword() {
    Token latest = cluster.login.present();
    return latest != null && remembered != null && latest.replaces(remembered);
  }

  private void steer() {
    search.steer(now, need(), line == null ? null : line.dial.address());
  }

  private double advanceSearch() {
    steer();
    if (search.need() == Need.NONE) {
      return Clock.NEVER;
    }
    // A probe through a proxy proves nothing about the member that an attempt has reached.
    boolean hurries = hasStalled && expectingSince < Clock.NEVER && !cluster.isDirect();
    // A silent address must not hold up the question whether the cluster was replaced.
    double usual = cluster.identity.hasStray() ? Timing.PROMPT : Clock.NEVER;
    double maxDelay = hurries ? Check.PATIENCE : usual;
    if (now >= search.dueAt(now, stopAt(), maxDelay)) {
      dial();
    }
    return search.dueAt(now, stopAt(), maxDelay);
  }

  private void dial() {
    Dial silent = search.newest();
    if (silent != null && cluster.identity.hasStray()) {
      // Behind a proxy, a silent member of the client's cluster may take turns with a foreign one.
      cluster.identity.observe(silent.address().endpoint(), "", cluster.endpoints, now);
    }
    Need need = search.need();
    var dial = new Dial(cluster, observer, cluster.takeSpareOrOpen(search.next(now)), now);
    search.begun(dial);
    // An Attach ends the old stream, so the new member must first show that it is there.
    boolean verifies = line != null || lease == null || cluster.identity.hasStray();
    boolean probes = need == Need.MOVE || need == Need.RETURN;
    Token token = lease == null ? null : remembered;
    dial.connect(
        new Dial.Plan(verifies, probes, token, needsLogin || hasNewPassword()), home != null);
  }

  private void connected(Dial dial, Token token) {
    dial.token = token;
    if (line != null && lease == null) {
      // An Open cannot race, so the next one gets twice the time of the one that it replaces.
      took = now - line.sentAt;
    }
    disconnect();
    if (lease == null) {
      dial.sentAt = now;
      dial.firstSentAt = now;
      search.choose(dial);
      line = new Line(dial);
      var open = Map.of("owner", core.settings.owner, "ttl_seconds", core.settings.ttl);
      dial.listen(Map.of("open", open));
    } else {
      epoch += search.joinRace(now, dial) ? 1 : 0;
      dial.listen(Map.of("attach", Map.of("lease", Long.toString(lease.id), "epoch", epoch)));
    }
  }

  private void received(Dial dial, Json message) {
    if (message.has("channel")) {
      dial.channel = message.text("channel");
    }
    for (Json response : message.list("responses")) {
      if (search.has(dial) && !response.has("move")) {
        search.choose(dial);
        line = new Line(dial);
      }
      if (isLine(dial) && !isOver) {
        line.heardAt = now;
        expectingSince = Clock.NEVER;
        vigil.heard(now);
        if (line.channel == null) {
          line.channel = new Channel(cluster, dial.link, dial.channel, loop, it -> broke(dial, it));
        }
        receive(response);
      }
    }
  }

  private void receive(Json response) {
    Json refused = response.get("refused");
    // A place that stayed would block its queue for as long as the session lives.
    boolean mayStay =
        Requests.isAbout(refused, "LEAVE") && !"UNKNOWN_ID".equals(refused.text("reason"));
    if (DOUBTS.contains(refused.text("reason")) || mayStay) {
      boolean hasEnded = "SESSION_ENDED".equals(refused.text("reason"));
      Answer answer = Requests.refusal(refused);
      failed(line.dial, hasEnded ? answer : Answer.of(Answer.BROKEN, answer.message()));
    } else if (response.has("attached") && !line.isAttached) {
      attached(response.get("attached"));
    } else if (response.has("renewed")) {
      boolean isDue = line.isAttached && !line.isCloseSent && line.sentAt < Clock.NEVER;
      if (isDue && response.get("renewed").integer("ping_id") == lastPing) {
        confirm(line.sentAt);
      }
    } else if (response.has("move") && now >= line.moveUntil) {
      line.moveUntil = now + Preference.MAX_MOVE;
    } else if (response.has("closed") && line.isCloseSent) {
      endSession();
      advanceClose();
    } else if (response.has("explained")) {
      requests.explained(response.get("explained"));
    } else if (response.has("blocking")) {
      requests.blocking(response.get("blocking"));
    } else {
      REQUEST_RESPONSES.stream()
          .filter(response::has)
          .forEach(kind -> requests.receive(kind, response.get(kind)));
    }
  }

  private void attached(Json attached) {
    Dial dial = line.dial;
    if (attached.integer("lease") == 0 || attached.number("ttl_seconds") <= 0) {
      failed(dial, Answer.of(Answer.BROKEN, "the response names no lease"));
      return;
    }
    line.mayBeInStep = lease != null;
    if (lease == null) {
      lease = new Lease(attached.integer("lease"), attached.number("ttl_seconds"), core.settings);
      epoch = 1;
      cluster.timing = new Timing(lease.ttl);
      Reap.note(lease.id, core.threads);
    }
    line.isAttached = true;
    remembered = dial.token;
    needsLogin = false;
    hasStalled = false;
    refusal = null;
    cluster.attachedAt = dial.address();
    cluster.dropSpares();
    search.succeed(now);
    requests.attached();
    confirm(dial.firstSentAt);
  }

  private void confirm(double sentAt) {
    took = now - line.sentAt;
    boolean isFromAnswer = cluster.context.defect() == Defect.UNTIL_FROM_ANSWER;
    lease.renewed(isFromAnswer ? now : sentAt, home);
    line.renewed(now, lease, cluster.timing);
    Address address = line.dial.address();
    Address preferred = cluster.addresses().get(0);
    boolean spreads = !core.settings.isListed && cluster.isDirect();
    search.preference.renewed(now, spreads && !preferred.equals(address));
    if (need() == Need.NONE && !cluster.stalls.isAvoided(preferred, now)) {
      line.returnUntil = search.preference.beginReturn(now, sentAt, cluster.timing, stopAt());
    }
    if (!core.settings.isListed) {
      firstName.lookUpIfDue(now);
    }
    trouble.end(address, lease);
    changed.fire();
  }

  /** The refusal of an attempt never ends a stream that works or has holds. */
  private void failed(Dial dial, Answer given) {
    boolean isLine = isLine(dial);
    if (!isLine && search.need() == Need.RETURN) {
      search.preference.refused();
      line.returnUntil = Clock.LONG_AGO;
      return;
    }
    Answer answer = interpret(dial, given);
    if (answer.isLeaderless() && cluster.isDirect() && !cluster.hasSpare()) {
      cluster.keepSpare(dial.link.retain());
    }
    boolean isOptional = search.need() == Need.MOVE || search.need() == Need.LOGIN;
    search.fail(now, dial, answer, stopAt());
    boolean isRefusal = !answer.isOutage() && !answer.is("SUPERSEDED");
    if (isLine || isRefusal && !isOptional && (line == null || !requests.hasHolds())) {
      trouble.note(dial.address(), answer, now);
      disconnect();
      refused(answer);
    } else if (line == null) {
      trouble.note(dial.address(), answer, now);
    }
  }

  /** Returns what a failure means for this client's login and for its cluster's release. */
  private Answer interpret(Dial dial, Answer answer) {
    if (answer.isTokenRefused() && dial.token != null) {
      needsLogin = true;
      if (dial.token.equals(remembered) && !(isLine(dial) && line.isAttached)) {
        remembered = null;
      }
      return cluster.login.refused(dial.token, answer);
    }
    return oldMembers.interpret(dial.address(), answer);
  }

  private void refused(Answer answer) {
    if (answer.is("SESSION_ENDED")) {
      endSession();
    } else if (answer.isForbidden()
        || lease == null && !answer.isOutage() && !answer.is("SUPERSEDED")) {
      refusal = answer;
      requests.refuseWaiters(answer);
      isIdle = answer.isForbidden() && !requests.hasHolds();
      changed.fire();
    }
  }

  private void broke(Dial dial, Channel.Break broken) {
    requests.refuseUnsent(broken.entered(), broken.answer());
    failed(dial, Answer.of(Answer.BROKEN, broken.answer().message()));
  }

  /** Another member has answered before the one of the stream or of the newest attempt. */
  private void stalled(Link winner) {
    cluster.keepSpare(winner);
    hasStalled = true;
    if (line != null) {
      failed(line.dial, Answer.SILENCE);
    }
    steer();
    search.continueAt(winner.address(), now);
  }

  private void endSession() {
    requests.sessionEnded();
    if (lease != null) {
      Reap.forget(lease.id);
    }
    lease = null;
  }

  /**
   * The cluster was found or replaced, so the search begins anew. A late answer of the old one must
   * not attach the session.
   */
  private void changeHome() {
    requests.loseAll("the cluster was replaced");
    search.end();
    disconnect();
  }

  private void disconnect() {
    if (line != null) {
      line.end();
      line = null;
    }
    requests.detached();
    cluster.identity.noteAttached(false);
  }

  private boolean isLine(Dial dial) {
    return line != null && line.dial.equals(dial);
  }

  private final class Steps implements Loop.Body {
    @Override
    public void setTime(double time) {
      now = time;
      if (now >= stopAt()) {
        requests.expire(now);
      }
      Home latest = cluster.identity.home();
      if (latest != null && !latest.equals(home)) {
        changeHome();
      }
      home = latest;
    }

    @Override
    public double advance() {
      return Session.this.advance();
    }

    @Override
    public boolean hasEnded() {
      return ended.isDone();
    }
  }

  /** Passes on what concerns the stream or a running attempt. */
  private final class Events implements Dial.Observer {
    @Override
    public void connected(Dial dial, Token token) {
      post(dial, () -> Session.this.connected(dial, token));
    }

    @Override
    public void received(Dial dial, Json message) {
      post(dial, () -> Session.this.received(dial, message));
    }

    @Override
    public void failed(Dial dial, Answer answer) {
      post(dial, () -> Session.this.failed(dial, answer));
    }

    private void post(Dial dial, Runnable event) {
      loop.execute(
          () -> {
            if (!isOver) {
              // An earlier event of this turn may have ended the need for the attempt.
              steer();
              if (isLine(dial) || search.has(dial)) {
                event.run();
              }
            }
          });
    }
  }
}
