package holdfast.client;

import holdfast.client.Answer.Failure;
import holdfast.client.Connection.Listener;
import holdfast.client.Request.Route;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;

/**
 * The token that all calls share. The calls on one link share a login, which outlasts them, because
 * a new one would go to the end of the member's queue.
 */
final class Login {
  /** A further login replaces the newest, so that the others keep their places in the queue. */
  private static final int MAX_LOGINS = 8;

  /** After a try of a new password that was not answered. */
  private static final double SWITCH_PAUSE = 2;

  /** Its text is empty if the cluster needs no login. */
  record Token(String text, String user, String password) {
    Request addTo(Request request) {
      return text.isEmpty() ? request : request.with("Authorization", text);
    }

    /** Whether a session with the other token must attach with this one before a password ends. */
    boolean replaces(Token other) {
      return user.equals(other.user) && !password.equals(other.password);
    }

    @Override
    public String toString() {
      return "a token";
    }
  }

  /** Its end is the failure, or null. */
  private record Flight(Link link, Future<?> task, CompletableFuture<Answer> end) {}

  private final Cluster cluster;
  private final Credentials credentials;
  private final Clock clock;
  private final Signal changed = new Signal();
  private final List<Flight> flights = new ArrayList<>();
  private volatile Token token;
  private double switchAt = Clock.LONG_AGO;

  Login(Cluster cluster) {
    this.cluster = cluster;
    credentials = cluster.context.credentials();
    clock = cluster.context.clock();
  }

  /** Null if a login is due. */
  Token present() {
    String user = credentials.account().user();
    Token latest = token;
    if (user.isEmpty()) {
      return new Token("", "", "");
    }
    return latest != null && latest.user.equals(user) ? latest : null;
  }

  /** Returns the token, after a login on this or any other link if there is none. */
  Token token(Link link, double until) throws Failure, InterruptedException {
    Flight flight = null;
    while (true) {
      CountDownLatch change = changed.next();
      Token found = present();
      if (found != null) {
        return found;
      } else if (flight != null && flight.end.getNow(null) != null) {
        throw new Failure(flight.end.join());
      } else if (clock.now() >= until) {
        throw new Failure(Answer.SILENCE);
      } else if (flight == null || flight.end.isDone()) {
        flight = begin(link, false);
      }
      clock.awaitBriefly(change, until);
    }
  }

  /** Forgets a token that the cluster has refused, and returns what that means for its request. */
  synchronized Answer refused(Token used, Answer refusal) {
    if (used.user.isEmpty()) {
      return Answer.wrongLogin(
          "the cluster requires authentication: set user and password, or ETCDCTL_USER");
    } else if (used.equals(token) && cluster.context.defect() != Defect.KEEP_REFUSED_TOKEN) {
      token = null;
    }
    return refusal;
  }

  /** Tries a new password of the file in the background, if that is due. */
  void switchIfDue(Link link, double now) {
    if (now >= switchAt && credentials.account().passwords().isSwitchDue(now)) {
      switchAt = now + SWITCH_PAUSE;
      begin(link, true);
    }
  }

  synchronized void cancelAll() {
    List.copyOf(flights).forEach(it -> it.task.cancel(true));
  }

  private synchronized Flight begin(Link link, boolean isSwitch) {
    flights.removeIf(it -> it.end.isDone());
    for (Flight running : flights) {
      if (running.link.equals(link)) {
        return running;
      }
    }
    if (flights.size() >= MAX_LOGINS) {
      flights.remove(MAX_LOGINS - 1).task.cancel(true);
    }
    var end = new CompletableFuture<Answer>();
    link.retain();
    Future<?> task =
        cluster
            .context
            .threads()
            .submit(
                () -> end.complete(logIn(link, isSwitch)),
                () -> {
                  end.complete(Answer.SILENCE);
                  link.release();
                  changed.fire();
                  if (end.join() == null) {
                    cancelAll();
                  }
                });
    var flight = new Flight(link, task, end);
    flights.add(flight);
    return flight;
  }

  /** Returns null after a success. */
  private Answer logIn(Link link, boolean isSwitch) throws InterruptedException {
    try {
      cluster.verify(link);
    } catch (Failure unverified) {
      return unverified.answer;
    }
    credentials.refresh(clock);
    Credentials.Account account = credentials.account();
    Passwords passwords = account.passwords();
    if (!isSwitch && passwords.isPaused(clock.now())) {
      return Answer.of(Answer.UNDONE, refusal(account));
    }
    var refused = new ArrayList<String>();
    for (String password : isSwitch ? passwords.newest() : passwords.candidates(clock.now())) {
      var request = new Request(Route.LOGIN, Map.of("name", account.user(), "password", password));
      Answer answer = cluster.post(link, request, Listener.NONE);
      if (answer.json().has("token") || answer.says("authentication is not enabled")) {
        if (passwords.accepted(password, refused, clock.now())) {
          warn(account, "the last one stays in use");
        }
        token = new Token(answer.json().text("token"), account.user(), password);
        return null;
      } else if (!answer.isWrongPassword()) {
        return answer;
      }
      refused.add(password);
    }
    if (!isSwitch) {
      return lockOut(account);
    } else if (passwords.newestRefused(refused, clock.now())) {
      warn(account, "the last one stays in use");
    }
    return Answer.of(Answer.UNDONE, refusal(account));
  }

  private Answer lockOut(Credentials.Account account) {
    boolean isNews = !account.passwords().isLockedOut();
    if (!account.passwords().allRefused(clock.now(), cluster.timing.grantedTtl())) {
      return Answer.wrongLogin(refusal(account));
    } else if (isNews) {
      warn(account, "correct it before the locks are lost");
    }
    return Answer.of(Answer.UNDONE, refusal(account));
  }

  /** The user is not shown, because it may be a password in the wrong place. */
  private static String refusal(Credentials.Account account) {
    String source = account.file() == null ? "" : " in " + account.file();
    return "the cluster refuses the user or its password" + source;
  }

  private void warn(Credentials.Account account, String advice) {
    String text = "the cluster refuses the password in " + account.file() + "; " + advice;
    cluster.context.threads().warn("password_file", text);
  }
}
