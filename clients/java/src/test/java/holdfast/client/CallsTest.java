package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.HoldfastException.InvalidArgument;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.HoldfastException.Refused;
import holdfast.client.HoldfastException.StaleToken;
import holdfast.client.HoldfastException.Unauthenticated;
import holdfast.client.HoldfastException.Unrecorded;
import holdfast.client.HoldfastException.Unsupported;
import holdfast.client.Request.Route;
import java.io.IOException;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CountDownLatch;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

/** Connecting, keys and once. */
class CallsTest extends Scene {
  @Test
  void aRefusedPasswordNamesItsFileButNotTheUser() throws Exception {
    when(Route.LOGIN, request -> error(3, "authentication failed, invalid user ID or password"));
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
  void aDroppedFenceIsAnErrorAndARefusedOneIsALoss() throws Exception {
    Held held = connect().lock("a").acquire();
    when(Route.PUT, request -> Answer.of(200, "{\"header\": {}}"));
    assertThrows(Unsupported.class, () -> held.put("key", "value"));
    when(Route.PUT, request -> error(9, "holdfast: stale fencing token"));
    assertThrows(StaleToken.class, () -> held.put("key", "value"));
    assertThrows(LockLost.class, () -> held.put("key", "value"));
    assertEquals(2, seen(Route.PUT).size());
    assertThrows(LockLost.class, held::close);
  }

  @Test
  void workThatReturnsInterruptedIsNoSuccess() throws Exception {
    Once once = connect().once("a", "1").retryPause(Duration.ofMillis(1));
    assertThrows(
        InterruptedException.class, () -> once.run(attempt -> Thread.currentThread().interrupt()));
    assertEquals(List.of("FAILED"), results());
  }

  @Test
  void aResultIsOfferedThroughAnInterrupt() throws Exception {
    Holdfast client = connect();
    Thread caller = Thread.currentThread();
    when(
        it -> it.route() == Route.FINISH && seen(Route.FINISH).size() == 1,
        request -> {
          caller.interrupt();
          return NO_LEADER;
        });
    assertEquals(new Once.Done<>(true, 1, Optional.of(7)), client.once("a", "1").call(it -> 7));
    assertTrue(Thread.interrupted());
    assertEquals(List.of("SUCCEEDED", "SUCCEEDED"), results());
  }

  @Test
  void anUnrecordedResultHidesNoExceptionOfTheWork() throws Exception {
    Once once = connect().once("a", "1");
    when(Route.FINISH, request -> error(9, "holdfast: stale token"));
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
    assertTrue(seen(Route.FINISH).stream().anyMatch(it -> "?".equals(it.body().name("detail"))));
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
    assertEquals(List.of("FAILED", "FAILED"), results());
  }

  @Test
  void aClientThatFailsToConnectLeavesNoConnection() {
    when(Route.LISTEN, request -> error(7, "permission denied"));
    assertThrows(HoldfastException.PermissionDenied.class, this::connect);
    eventually(open::isEmpty);
  }

  @Test
  void workThatClosesItsAttemptHasItsResultRecorded() throws Exception {
    connect().once("a", "1").run(Attempt::close);
    assertEquals(List.of("SUCCEEDED"), results());
  }

  @Test
  void aValueThatIsTooLargeIsNotRepeated() throws Exception {
    Holdfast client = connect();
    for (Answer answer :
        List.of(error(8, "received message larger than max"), Answer.of(413, "<html>"))) {
      when(Route.PUT, request -> answer);
      assertThrows(Refused.class, () -> client.put("key", "value"));
    }
    assertEquals(2, seen(Route.PUT).size());
  }

  @Test
  void aBinaryValueIsReadOnlyAsBytes() throws Exception {
    Holdfast client = connect();
    byte[] binary = {(byte) 0xff, 0};
    var found = Map.of("response_range", Map.of("kvs", List.of(Map.of("value", binary))));
    when(Route.TXN, request -> ok(Map.of("header", Map.of(), "responses", List.of(found))));
    assertArrayEquals(binary, client.getBytes("key").orElseThrow());
    assertThrows(InvalidArgument.class, () -> client.get("key"));
  }

  @Test
  void anInterruptedWriteIsAbandonedByTheNext() throws Exception {
    Holdfast client = connect();
    Thread caller = Thread.currentThread();
    when(
        Route.PUT,
        request -> {
          caller.interrupt();
          return hang();
        });
    assertThrows(InterruptedException.class, () -> client.put("key", "first"));
    script = request -> null;
    client.delete("key");
    assertEquals(List.of("9.2.0.1"), await(Route.DELETE).headers().get("holdfast-write"));
  }

  @Test
  void manyCallersOccupyALimitedNumberOfThreads() throws Exception {
    Holdfast client = connect();
    var answers = new CountDownLatch(1);
    when(
        Route.TXN,
        request -> {
          answers.await();
          return null;
        });
    var readers = Stream.generate(() -> start(() -> client.get("key"))).limit(80).toList();
    eventually(() -> core.calls.room.getQueueLength() == 16 && seen(Route.TXN).size() == 64);
    answers.countDown();
    for (var reader : readers) {
      reader.result().get();
    }
  }

  @Test
  void aClientStartsDuringAnOutage() throws Exception {
    script = request -> Answer.of(Answer.UNDONE, "refused");
    Holdfast client = create();
    var wait = client.lock("a").acquireAsync();
    eventually(() -> client.status().trouble().orElseThrow().contains("refused"));
    script = request -> null;
    wait.get().close();
    assertTrue(client.status().connected());
    assertEquals(Optional.of("home"), client.status().cluster());
  }

  @Test
  void oldMembersAreNamedAndPassedOver() throws Exception {
    Answer unknown = error(5, "Not Found");
    when(Route.LISTEN, request -> unknown);
    assertTrue(assertThrows(Unsupported.class, this::connect).getMessage().contains("0.10.0"));
    when(it -> it.route() == Route.LISTEN && !"c".equals(it.member()), request -> unknown);
    connect().lock("a").run(Held::check);
  }

  @Test
  void aFullStoreDoesNotKeepAClientFromConnecting() throws Exception {
    when(Route.LISTEN, request -> Answer.refusal("NO_SPACE", "the store is full"));
    Holdfast client = connect();
    assertEquals(Optional.empty(), client.get("key"));
    assertThrows(Refused.class, client.lock("a")::acquire);
  }

  @Test
  void aSessionFollowsTheAddressesOfItsName() throws Exception {
    var all = new ArrayList<InetAddress>();
    for (String address : List.of("10.0.0.1", "10.0.0.2", "10.0.1.1", "10.0.1.2", "10.0.1.3")) {
      all.add(InetAddress.getByName(address));
    }
    addresses = all.subList(0, 2);
    options.endpoints("name").listedOrder(false);
    Held held = connect().lock("a").acquire();
    addresses = all.subList(2, all.size());
    eventually(
        () -> {
          renewAfter(15);
          return all.get(2).equals(core.cluster.attachedAt.ip());
        });
    held.check();
  }
}
