package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.HoldfastException.Closed;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.HoldfastException.StillHeld;
import holdfast.client.Request.Route;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;

/** Renewals, releases and the choice of a member. */
class UpkeepTest extends Scene {
  private final Semaphore logging = new Semaphore(Integer.MAX_VALUE);
  private final AtomicInteger readingsOfLoops = new AtomicInteger();

  @Override
  double uptime() {
    if (Thread.currentThread().getName().startsWith("holdfast-")) {
      readingsOfLoops.incrementAndGet();
    }
    return super.uptime();
  }

  @Override
  void logged(String event) {
    super.logged(event);
    logging.acquireUninterruptibly();
  }

  @Test
  void manyHoldsAreRenewedTogetherAndOutlastASilentMember() throws Exception {
    Holdfast client = connect();
    var holds = new ArrayList<Held>();
    for (int number = 0; number < 300; number++) {
      holds.add(client.lock("job" + number).acquire());
    }
    when(it -> "a".equals(it.member()), request -> hang());
    jump(RENEWAL_DUE);
    eventually(() -> seen(Route.RENEW).size() >= 2);
    renewAfter(RENEWAL_DUE);
    var sizes =
        seen(Route.RENEW).stream().map(it -> it.body().list("handles").size()).distinct().sorted();
    assertEquals(List.of(44, 256), sizes.toList());
    renewAfter(STOP - 2 * RENEWAL_DUE);
    holds.forEach(Held::check);
  }

  @Test
  void furtherLocksCauseNoScanOfTheHolds() throws Exception {
    double began = uptime();
    Holdfast client = connect();
    client.lock("kept").acquire();
    for (int number = 0; number < 1000; number++) {
      client.lock("job").run(held -> {});
    }
    // Each of the two loops reads the clock about three times for a scan.
    int readings = readingsOfLoops.get();
    assertTrue(readings < 20 * ((uptime() - began) / Clock.SLICE + 2), readings + " readings");
  }

  @Test
  void waitersBeyondTheStreamsOfOneConnectionDelayNoRelease() throws Exception {
    Holdfast client = connect();
    Held held = client.lock("a").acquire();
    when(Route.ACQUIRE, request -> hang());
    for (int waiter = 0; waiter < 130; waiter++) {
      start(client.lock("a")::acquire);
    }
    eventually(() -> seen(Route.ACQUIRE).size() > 130);
    held.close();
    assertEquals(
        100,
        seen(Route.ACQUIRE).stream()
            .skip(1)
            .limit(130)
            .filter(it -> "a".equals(it.member()))
            .count());
    assertEquals("b", await(Route.RELEASE).member());
  }

  @Test
  void onlyTheFirstCallWaitsForASilentMember() throws Exception {
    Holdfast client = connect();
    client.get("key");
    when(
        it -> "a".equals(it.member()),
        request -> {
          suspend(Timing.MAX_DELAY);
          return hang();
        });
    client.lock("a").run(Held::check);
    seen.clear();
    client.lock("a").run(Held::check);
    assertEquals(List.of("b", "b"), seen.stream().map(Seen::member).toList());
  }

  @Test
  void noRefusalOfARenewalIsALoss() throws Exception {
    Held held = connect().lock("a").acquire();
    for (Answer refusal :
        List.of(
            error(400, "bad_request", "unknown field"),
            error(410, "lost", ""),
            error(401, "unauthenticated", ""),
            Answer.of(200, "<html>"),
            memberOf("other"))) {
      var isFirst = new AtomicBoolean(true);
      when(Route.RENEW, request -> isFirst.getAndSet(false) ? refusal : null);
      renewAfter(RENEWAL_DUE);
      assertFalse(isFirst.get());
      held.check();
    }
  }

  @Test
  void aLateRenewalCountsFromItsSending() throws Exception {
    Held held = connect().lock("a").acquire();
    var isFirst = new AtomicBoolean(true);
    var answer = new Semaphore(0);
    when(
        Route.RENEW,
        request -> {
          answer.acquire(isFirst.getAndSet(false) ? 1 : 2);
          return null;
        });
    jump(100);
    await(Route.RENEW);
    eventually(answer::hasQueuedThreads);
    jump(100);
    eventually(() -> seen(Route.RENEW).size() >= 2);
    double before = core.holds.firstStopAt();
    answer.release();
    eventually(() -> core.holds.firstStopAt() > before);
    jump(STOP - 100);
    assertFalse(held.isValid());
  }

  @Test
  void stoppedWorkIsRenewedUntilItReturnsThoughALogHandlerBlocks() throws Exception {
    logging.drainPermits();
    Held held = connect().lock("a").acquire();
    held.detach();
    jump(STOP);
    eventually(() -> events.contains("lost"));
    renewAfter(RENEWAL_DUE);
    assertFalse(seen(Route.RENEW).isEmpty());
    assertFalse(held.isValid());
    assertEquals(List.of(), seen(Route.RELEASE));
    logging.release(100);
  }

  @Test
  void theWatchdogGivesUpOnlyTheHoldWithoutProgress() throws Exception {
    options.watchdog(Duration.ofSeconds(200));
    Holdfast client = connect();
    Held stuck = client.lock("stuck").acquire();
    Held busy = client.lock("busy").acquire();
    stuck.detach();
    renewAfter(100);
    busy.progress();
    seen.clear();
    renewAfter(100);
    assertEquals(List.of(new Json("h2")), await(Route.RENEW).body().list("handles"));
    assertFalse(stuck.isValid());
    busy.check();
  }

  @Test
  void aReleaseInAnOutageIsCompletedLaterAndHidesNoException() throws Exception {
    Holdfast client = connect();
    var failure = new IOException("of the work");
    var isAway = new AtomicBoolean(true);
    var released = new CountDownLatch(1);
    when(
        Route.RELEASE,
        request -> {
          if (isAway.get()) {
            suspend(30);
            return NO_LEADER;
          }
          released.countDown();
          return null;
        });
    assertSame(
        failure,
        assertThrows(
            IOException.class,
            () ->
                client
                    .lock("a")
                    .run(
                        held -> {
                          throw failure;
                        })));
    isAway.set(false);
    jump(Timing.MAX_DELAY);
    released.await();
  }

  @Test
  void aReleaseShortensABackoffThatAWaiterHasCaused() throws Exception {
    options.timeout(Duration.ofSeconds(4));
    connect();
    var lane = Lane.forCalls(core.cluster);
    var calls = new Calls(core.cluster, lane);
    when(
        Route.ACQUIRE,
        request -> {
          suspend(Timing.MAX_DELAY);
          return error(429, "overloaded", "too many waiters");
        });
    // Both calls end after one round of refusals, so that no thread drives the search.
    Runnable check =
        () -> {
          if (seen(Route.ACQUIRE).size() >= 3) {
            throw new Closed("enough");
          }
        };
    var acquire = new Request(Route.ACQUIRE, Map.of());
    var release = new Request(Route.RELEASE, Map.of());
    assertThrows(Closed.class, () -> calls.make(acquire, Clock.NEVER, check));
    assertThrows(Closed.class, () -> calls.make(release, core.clock.now() + 2 * TTL, check));
    suspend(2);
    seen.clear();
    lane.trySend(release, core.cluster.identity.home(), Clock.LONG_AGO, it -> {});
    eventually(() -> !seen.isEmpty());
  }

  @Test
  void aRefusedCallBacksOffWhileOthersAreServed() throws Exception {
    Holdfast client = connect();
    var times = new CopyOnWriteArrayList<Double>();
    when(
        Route.ACQUIRE,
        request -> {
          suspend(times.isEmpty() ? 1 : 0);
          times.add(core.clock.now());
          return times.size() < 5 ? error(429, "overloaded", "too many waiters") : null;
        });
    var waiter = start(client.lock("a")::acquire);
    while (!waiter.result().isDone()) {
      client.get("key");
      Thread.sleep(5);
    }
    assertTrue(times.get(4) - times.get(3) >= 1);
  }

  @Test
  void aStaleGrantIsAskedForAgain() throws Exception {
    Holdfast client = connect();
    when(
        it -> it.route() == Route.ACQUIRE && seen(Route.ACQUIRE).size() == 1,
        request -> ok(Map.of("handle", "old", "ttl_seconds", TTL, "valid_seconds", 0.3 * TTL)));
    assertEquals(1, client.lock("a").call(Held::token));
    assertEquals(
        1, seen(Route.ACQUIRE).stream().map(it -> it.body().text("request_id")).distinct().count());
  }

  @Test
  void aReplacedClusterEndsAllHoldsAndGetsNothingOfThem() throws Exception {
    Held held = connect().lock("a").acquire();
    held.detach();
    script =
        request -> {
          suspend(Identity.INQUIRY_PAUSE);
          return memberOf("restored");
        };
    jump(RENEWAL_DUE);
    withoutPauses(() -> !held.isValid());
    assertThrows(LockLost.class, () -> held.put("key", "value"));
    assertTrue(assertThrows(LockLost.class, held::close).getMessage().contains("replaced"));
    assertTrue(seen.stream().noneMatch(it -> "restored".equals(it.headers().get(Request.CLUSTER))));
  }

  @Test
  void aProxyThatTakesTurnsWithAForeignMemberIsPassed() throws Exception {
    options.endpoints("proxy");
    Holdfast client = connect();
    when(
        it -> it.route() == Route.GET && seen.get(seen.size() - 2).route() == Route.QUESTION,
        request -> memberOf("other"));
    assertEquals(Optional.empty(), client.get("key"));
  }

  @Test
  void aCloseKeepsTheLockOfRunningWorkAndEndsWithIt() throws Exception {
    Holdfast client = connect();
    Held held = client.lock("a").acquire();
    var closing = start(() -> assertThrows(StillHeld.class, client::close));
    assertThrows(InterruptedException.class, Scene::hang);
    eventually(() -> closing.thread().getState() == Thread.State.TIMED_WAITING);
    renewAfter(STOP - 100);
    closing.result().get();
    assertThrows(Closed.class, client.lock("b")::acquire);
    renewAfter(STOP - 100);
    assertThrows(Closed.class, held::close);
    client.close();
    eventually(open::isEmpty);
  }

  @Test
  void longHandlesAreAllRenewedInSmallRequests() throws Exception {
    Holdfast client = connect();
    when(
        Route.ACQUIRE,
        request ->
            ok(
                Map.of(
                    "handle", "h".repeat(3000), "ttl_seconds", TTL, "valid_seconds", 0.95 * TTL)));
    // Their requests are more than the streams of one link.
    for (int number = 0; number < 520; number++) {
      client.lock("job" + number).acquire();
    }
    var answer = new CountDownLatch(1);
    when(
        Route.RENEW,
        request -> {
          answer.await();
          return null;
        });
    jump(RENEWAL_DUE);
    eventually(() -> seen(Route.RENEW).size() >= 100);
    answer.countDown();
    renewAfter(0);
    assertTrue(
        seen(Route.RENEW).stream()
            .allMatch(it -> Json.write(it.body().value()).length() <= 16_384));
  }

  @Test
  void aReleaseNamesTheFirstCauseOfALoss() throws Exception {
    options.watchdog(Duration.ofSeconds(200));
    Holdfast client = connect();
    client.lock("kept").run(Held::check);
    assertThrows(
        LockLost.class,
        () ->
            client
                .lock("stuck")
                .run(
                    held -> {
                      suspend(200);
                      assertFalse(held.isValid());
                      suspend(STOP);
                    }));
    assertThrows(LockLost.class, () -> client.lock("paused").run(held -> suspend(STOP)));
    var causes = seen(Route.RELEASE).stream().map(it -> it.body().text("lost"));
    assertEquals(List.of("", "watchdog", "unconfirmed"), causes.toList());
  }

  @Test
  void aStandbyReportsAnOutageOnce() throws Exception {
    Holdfast client = connect();
    when(
        it -> it.route() == Route.ACQUIRE && seen(Route.ACQUIRE).size() < 6,
        request -> {
          // After the first round, so that its pause is short.
          suspend(seen(Route.ACQUIRE).size() == 4 ? Timing.MAX_DELAY / 2 : 0);
          return NO_LEADER;
        });
    client.lead("a", "address", Held::check);
    eventually(() -> events.contains("connected"));
    assertEquals(1, events.stream().filter("disconnected"::equals).count(), texts::toString);
  }
}
