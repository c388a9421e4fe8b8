package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.HoldfastException.Busy;
import holdfast.client.HoldfastException.InvalidArgument;
import holdfast.client.LockEvent.Phase;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Semaphore;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;

/** Labels, and the threads on which the hook runs. */
class HookTest extends Scene {
  private final List<LockEvent> received = new CopyOnWriteArrayList<>();

  /** Each call of the hook, as its outcome or phase and its thread. */
  private final List<String> calls = new CopyOnWriteArrayList<>();

  @Test
  void aBlockingCallReportsOnItsOwnThreadAndTakesItsLabelFromThere() throws Exception {
    var trace = new ThreadLocal<String>();
    Holdfast client = connectWith(event -> event.setLabel(trace.get()));
    start(
            () -> {
              trace.set("trace 1");
              return client.lock("a").call(held -> calls.add("work " + session.labels()));
            })
        .result()
        .get();
    assertEquals(
        List.of(
            "REQUESTED application",
            "GRANTED application",
            "work [trace 1]",
            "RELEASED application"),
        calls);
  }

  @Test
  void anAsynchronousCallReportsItsGrantOnThePoolAndItsEndWhereTheStageEnds() throws Exception {
    Lock lock = connectWith(event -> {}).lock("a");
    session.busy.add("a");
    var stage = new CompletableFuture<String>();
    var call = start(() -> lock.callAsync(held -> stage)).result().get();
    eventually(() -> !session.names().isEmpty());
    session.free("a");
    eventually(() -> stage.getNumberOfDependents() == 1);
    new Thread(() -> stage.complete("paid"), "worker").start();
    call.get();
    assertEquals(List.of("REQUESTED application", "GRANTED holdfast", "RELEASED worker"), calls);
    assertEquals("order 7", received.get(2).obstacle().orElseThrow().holder().label());
  }

  @Test
  void aHookThatBlocksDelaysNeitherARenewalNorAnotherCaller() throws Exception {
    var mayReturn = new Semaphore(0);
    Holdfast client =
        connectWith(
            event -> {
              if (event.phase() != Phase.REQUESTED && event.names().contains("slow")) {
                mayReturn.acquireUninterruptibly();
              }
            });
    var call = client.lock("slow").callAsync(CompletableFuture::completedFuture);
    eventually(mayReturn::hasQueuedThreads);
    renewAfter(STOP - 100);
    client.lock("b").callAsync(CompletableFuture::completedFuture).get();
    mayReturn.release();
    eventually(() -> session.left().contains("slow"));
    assertFalse(call.isDone());
    mayReturn.release();
    call.get();
  }

  @Test
  void eachGrantThatIsReportedHasItsEndAlsoIfACancellationCrossesIt() throws Exception {
    Holdfast client = connectWith(event -> {});
    for (int round = 0; round < 100; round++) {
      var wait = client.lock("a").label("r" + round).acquireAsync();
      for (int pause = 0; pause < round % 20 && !wait.isDone(); pause++) {
        Thread.yield();
      }
      if (!wait.cancel(false)) {
        wait.get().close();
      }
    }
    var endings = List.of(List.of("CANCELLED"), List.of("GRANTED", "RELEASED"));
    for (int round = 0; round < 100; round++) {
      String label = "r" + round;
      eventually(() -> endings.contains(outcomes(label)));
    }
    eventually(() -> core.holds.all().isEmpty());
  }

  @Test
  void aShardReportsItsGrantOnItsOwnThreadAndItsCancellationOnTheCallers() throws Exception {
    Shards shards = connectWith(event -> {}).shards("g", 2).label("consumer").member("m");
    session.busy.add("g/shard-1");
    updates.add(Map.of("cursor", new byte[1], "group", Map.of("shards", List.of(0, 1))));
    var working = new Semaphore(0);
    Running<Void> run =
        start(
            () -> {
              shards.run(
                  shard -> {
                    working.release();
                    hang();
                  });
              return null;
            });
    working.acquire();
    eventually(() -> session.labels().equals(List.of("", "consumer", "consumer")));
    run.thread().interrupt();
    run.thread().join();
    assertEquals(
        List.of(
            "CANCELLED application",
            "GRANTED g/shard-0",
            "RELEASED g/shard-0",
            "REQUESTED application",
            "REQUESTED application"),
        calls.stream().sorted().toList());
  }

  @Test
  void theHookGetsTheVeryErrorOfTheCaller() throws Exception {
    Lock lock = connectWith(event -> {}).lock("a").waitAtMost(Duration.ofMillis(1));
    session.busy.add("a");
    Busy busy = assertThrows(Busy.class, lock::acquire);
    assertSame(busy, received.get(1).error().orElseThrow());
    assertEquals(Optional.of(new Busy.Holder("web:7", 42, "order 7")), busy.holder());
  }

  @Test
  void aHookThatFailsKeepsTheCallersLabelAndIsLoggedOnceAMinute() throws Exception {
    Lock lock =
        connectWith(
                event -> {
                  event.setLabel("dropped");
                  throw new AssertionError("broken");
                })
            .lock("a")
            .label("own");
    assertEquals(List.of("own"), lock.call(held -> session.labels()));
    renewAfter(60);
    lock.run(Held::check);
    core.threads.logged().await();
    assertEquals(List.of("hook", "hook"), events);
    assertTrue(texts.get(0).endsWith("java.lang.AssertionError: broken"), texts::toString);
  }

  @Test
  void aLabelOutlastsEachStepOfADescriptionAndIsCheckedInBytes() throws Exception {
    Holdfast client = connect();
    String longest = "é".repeat(128);
    Lock lock = client.lock("b").label(longest).value("v").waitAtMost(Duration.ofSeconds(100));
    assertEquals(
        List.of(longest), client.all(client.lock("a"), lock).call(held -> session.labels()));
    assertEquals(List.of(""), lock.label(null).call(held -> session.labels()));
    Once once = client.once("job", "1").label("nightly").attempts(1);
    assertEquals(Optional.of(List.of("nightly")), once.call(attempt -> session.labels()).value());
    assertThrows(InvalidArgument.class, () -> lock.label(longest + "x"));
    assertThrows(InvalidArgument.class, () -> lock.label("\ud800"));
  }

  private Holdfast connectWith(Consumer<LockEvent> hook) throws InterruptedException {
    options.onLock(
        event -> {
          received.add(event);
          String step = event.outcome().map(Enum::name).orElse(event.phase().name());
          calls.add(step + " " + Thread.currentThread().getName());
          hook.accept(event);
        });
    return connect();
  }

  private List<String> outcomes(String label) {
    return received.stream()
        .filter(it -> it.label().equals(label))
        .flatMap(it -> it.outcome().stream())
        .map(Enum::name)
        .toList();
  }
}
