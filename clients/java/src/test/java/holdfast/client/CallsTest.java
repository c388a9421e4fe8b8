package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assertions.fail;

import holdfast.client.HoldfastException.Busy;
import holdfast.client.HoldfastException.Closed;
import holdfast.client.HoldfastException.InvalidArgument;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.HoldfastException.OutcomeUnknown;
import holdfast.client.HoldfastException.Refused;
import holdfast.client.HoldfastException.StaleToken;
import holdfast.client.HoldfastException.Unauthenticated;
import holdfast.client.HoldfastException.Unrecorded;
import holdfast.client.HoldfastException.Unsupported;
import holdfast.client.Request.Route;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.junit.jupiter.api.Test;

/** Writes, once and the leader loop. */
class CallsTest extends Scene {
  private static final Answer NO_CERTIFICATE =
      Answer.of(400, "CommonName of client sending a request against gateway is ignored");

  @Test
  void aRefusedPasswordNamesItsFileButNotTheUser() throws Exception {
    String text =
        "the user or the password is wrong: send a user and its password, or a bearer token";
    when(Route.GREETING, request -> error(401, "unauthenticated", text));
    String refusal = "the cluster refuses the user or its password";
    options.user("app:hidden");
    assertEquals(refusal, assertThrows(Unauthenticated.class, this::connect).getMessage());
    Path file = Files.writeString(Files.createTempFile("password", ""), "hidden");
    try {
      options.user("app").passwordFile(file);
      var failure = assertThrows(Unauthenticated.class, this::connect);
      assertEquals(
          refusal + " in " + file + " (passwordFile or HOLDFAST_PASSWORD_FILE)",
          failure.getMessage());
    } finally {
      Files.delete(file);
    }
  }

  @Test
  void aWriteIsRepeatedOnlyIfItWasNotProcessed() throws Exception {
    Held held = connect().lock("a").acquire();
    when(it -> it.route() == Route.PUT && "a".equals(it.member()), request -> NO_LEADER);
    held.put("key", "value");
    assertEquals(2, seen(Route.PUT).size());
    when(Route.PUT, request -> Answer.of(Answer.BROKEN, "reset"));
    assertThrows(OutcomeUnknown.class, () -> held.put("key", "value"));
    assertEquals(3, seen(Route.PUT).size());
  }

  @Test
  void aDroppedFenceIsAnErrorAndARefusedOneIsALoss() throws Exception {
    Held held = connect().lock("a").acquire();
    when(Route.PUT, request -> Answer.of(200, "{\"header\": {}}"));
    assertThrows(Unsupported.class, () -> held.put("key", "value"));
    when(Route.PUT, request -> error(400, "", "holdfast: stale fencing token"));
    assertThrows(StaleToken.class, () -> held.put("key", "value"));
    assertThrows(LockLost.class, () -> held.put("key", "value"));
    assertEquals(2, seen(Route.PUT).size());
    assertThrows(LockLost.class, held::close);
  }

  @Test
  void aTryOfABusyLockLeavesNothingToCancel() throws Exception {
    Holdfast client = connect();
    when(Route.ACQUIRE, request -> error(409, "busy", "not granted"));
    assertEquals(Optional.empty(), client.lock("a").tryAcquire());
    assertThrows(Busy.class, client.lock("a").waitAtMost(Duration.ZERO)::acquire);
    client.close();
    assertEquals(List.of(), seen(Route.CANCEL));
  }

  @Test
  void workThatReturnsInterruptedIsNoSuccess() throws Exception {
    Once once = connect().once("a", "1").retryPause(Duration.ofMillis(1));
    assertThrows(
        InterruptedException.class, () -> once.run(attempt -> Thread.currentThread().interrupt()));
    assertEquals(List.of("failed"), results());
  }

  @Test
  void aResultIsOfferedThroughAnInterrupt() throws Exception {
    Holdfast client = connect();
    Thread caller = Thread.currentThread();
    when(
        it -> it.route() == Route.RELEASE && seen(Route.RELEASE).size() == 1,
        request -> {
          caller.interrupt();
          return hang();
        });
    assertEquals(new Once.Done<>(true, 1, Optional.of(7)), client.once("a", "1").call(it -> 7));
    assertTrue(Thread.interrupted());
    assertEquals(List.of("succeeded", "succeeded"), results());
  }

  @Test
  void anUnrecordedResultHidesNoExceptionOfTheWork() throws Exception {
    Once once = connect().once("a", "1");
    when(Route.RELEASE, request -> error(410, "lost", "gone"));
    assertThrows(Unrecorded.class, () -> once.run(Held::check));
    var failure =
        assertThrows(
            IOException.class,
            () ->
                once.run(
                    attempt -> {
                      attempt.setDetail("\ud800");
                      throw new IOException();
                    }));
    assertInstanceOf(Unrecorded.class, failure.getSuppressed()[0]);
    assertTrue(seen(Route.RELEASE).stream().anyMatch(it -> "?".equals(it.body().text("detail"))));
  }

  @Test
  void aNameThatWouldDifferBetweenProcessesIsRefused() throws Exception {
    Holdfast client = connect();
    for (Class<?> type : List.of(Object.class, Scene.class, byte[].class, String[].class)) {
      String text = "invoice/" + type.getName() + "@1b6d3586";
      assertThrows(InvalidArgument.class, client.lock(text)::acquire);
      assertThrows(InvalidArgument.class, () -> client.once("a", text).run(Held::check));
    }
    client.lock("deploy/shop@1b6d3586").run(Held::check);
  }

  @Test
  void aPauseRepeatsAnExceptionButNoError() throws Exception {
    Once once = connect().once("a", "1").retryPause(Duration.ofMillis(1));
    assertThrows(
        StackOverflowError.class,
        () ->
            once.run(
                attempt -> {
                  if (attempt.number() == 1) {
                    throw new IOException();
                  }
                  throw new StackOverflowError();
                }));
    assertEquals(List.of("failed", "", "failed"), results());
  }

  @Test
  void aLeaderThatIsAskedCampaignsAgainAfterItsWork() throws Exception {
    var terms = new ArrayList<Long>();
    when(
        Route.RENEW,
        request -> holds(request, Map.of("valid_seconds", TTL, "asked", Map.of("by", "me"))));
    connect()
        .lead(
            "a",
            "address",
            term -> {
              terms.add(term.token());
              if (term.token() == 1) {
                jump(2);
                assertThrows(InterruptedException.class, Scene::hang);
                assertEquals(List.of(), seen(Route.RELEASE));
                script = request -> null;
                Thread.currentThread().interrupt();
              }
            });
    assertEquals(List.of(1L, 2L), terms);
  }

  @Test
  void aClientThatFailsToConnectLeavesNoConnection() {
    when(Route.GREETING, request -> error(403, "denied", "permission denied"));
    assertThrows(HoldfastException.PermissionDenied.class, this::connect);
    eventually(open::isEmpty);
  }

  @Test
  void workThatClosesItsAttemptHasItsResultRecorded() throws Exception {
    connect().once("a", "1").run(Attempt::close);
    assertEquals(List.of("succeeded"), results());
  }

  @Test
  void aCrashIsReportedThoughItsGrantIsAskedForAgain() throws Exception {
    Holdfast client = connect();
    var crashed = Map.of("attempt", 1, "owner", "other");
    when(
        it -> it.route() == Route.ACQUIRE && seen(Route.ACQUIRE).size() == 1,
        request ->
            ok(Map.of("handle", "h", "ttl_seconds", TTL, "valid_seconds", 1, "crashed", crashed)));
    client.once("a", "1").run(Held::check);
    eventually(() -> events.contains("crashed"));
  }

  @Test
  void aCertificateAloneIsNoLoginForKeys() throws Exception {
    Holdfast client = connect();
    when(Route.GET, request -> NO_CERTIFICATE);
    assertThrows(Unauthenticated.class, () -> client.get("key"));
  }

  @Test
  void aRequestThatIsTooLargeIsTheCallersError() throws Exception {
    Holdfast client = connect();
    String text = "the body is incomplete, or has more than 16384 bytes";
    when(Route.ACQUIRE, request -> error(400, "bad_request", text));
    assertThrows(InvalidArgument.class, client.lock("a")::acquire);
  }

  @Test
  void aValueThatIsTooLargeIsNotRepeatedButAnOverloadIs() throws Exception {
    Held held = connect().lock("a").acquire();
    var tooLarge = Map.of("error", "", "code", 8, "message", "received message larger than max");
    for (Answer answer : List.of(Answer.of(429, Json.write(tooLarge)), Answer.of(413, "<html>"))) {
      when(Route.PUT, request -> answer);
      assertThrows(Refused.class, () -> held.put("key", "value"));
    }
    assertEquals(2, seen(Route.PUT).size());
    for (var overload :
        List.of(
            Map.of("error", "", "code", 8, "reason", "TOO_MANY_REQUESTS"),
            Map.of("error", "", "code", 8, "message", "etcdserver: too many requests"))) {
      assertEquals(Answer.Verdict.UNDONE, Answer.of(429, Json.write(overload)).verdict(Route.PUT));
    }
  }

  @Test
  void aCloseTakesBackTheStartOfAWaiter() throws Exception {
    Holdfast client = connect();
    when(Route.ACQUIRE, request -> hang());
    var waiter =
        start(() -> assertThrows(Closed.class, () -> client.once("a", "1").run(it -> fail())));
    await(Route.ACQUIRE);
    client.close();
    waiter.result().get();
    assertEquals("true", await(Route.CANCEL).body().text("unused"));
  }

  @Test
  void aGrantThatIsStoppedBeforeItsWorkIsReleasedAsUnused() throws Exception {
    connect();
    Hold hold = new Wait(core, Map.of("name", "a", "once", "1"), Clock.NEVER).run().holdOrThrow();
    hold.stop(() -> new Closed("closed"));
    assertInstanceOf(Closed.class, hold.perform(() -> fail()).failure());
    hold.release();
    assertEquals(Map.of("handle", "h1", "unused", true), await(Route.RELEASE).body().value());
  }

  @Test
  void aFullStoreEndsOnceAfterAMinuteOrAfterItsWait() throws Exception {
    Holdfast client = connect();
    Once once = client.once("a", "1");
    when(Route.ACQUIRE, request -> error(503, "no_space", "the store is full"));
    assertThrows(Refused.class, client.lock("a")::acquire);
    assertThrows(Refused.class, () -> once.waitAtMost(Duration.ZERO).run(it -> fail()));
    assertEquals(2, seen(Route.ACQUIRE).size());
    for (Once limited : List.of(once, once.waitAtMost(Duration.ofSeconds(60)))) {
      events.clear();
      var call = start(() -> assertThrows(Refused.class, () -> limited.run(it -> fail())));
      eventually(() -> events.contains("refused"));
      suspend(60);
      assertEquals("the store is full", call.result().get().getMessage());
    }
  }

  @Test
  void aRetryPauseOrAnExplicitWaitOutlastsAFullStore() throws Exception {
    Once once = connect().once("a", "1");
    for (Once patient :
        List.of(once.retryPause(Duration.ofSeconds(1)), once.waitAtMost(Duration.ofHours(1)))) {
      events.clear();
      when(Route.ACQUIRE, request -> error(503, "no_space", "the store is full"));
      var call = start(() -> patient.run(Held::check));
      eventually(() -> events.contains("refused"));
      suspend(600);
      // Each further poll shows that the refusal before it has not ended the call.
      int polls = seen(Route.ACQUIRE).size();
      eventually(
          () -> {
            suspend(0.1);
            return seen(Route.ACQUIRE).size() > polls + 1;
          });
      script = request -> null;
      eventually(
          () -> {
            suspend(0.1);
            return call.result().isDone();
          });
      assertTrue(call.result().get().ran());
    }
  }

  private List<String> results() {
    return seen(Route.RELEASE).stream().map(it -> it.body().text("result")).toList();
  }
}
