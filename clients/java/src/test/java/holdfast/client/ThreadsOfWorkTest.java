package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.HoldfastException.InvalidArgument;
import holdfast.client.HoldfastException.LockLost;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.SocketException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Semaphore;
import org.junit.jupiter.api.Test;

/** Interrupts, pools and futures. */
class ThreadsOfWorkTest extends Scene {
  @Test
  void aCancelledTaskKeepsItsLockUntilItReturns() throws Exception {
    Holdfast client = connect();
    var working = new Semaphore(0);
    var mayReturn = new Semaphore(0);
    var task =
        start(
            () ->
                client
                    .lock("a")
                    .call(
                        held -> {
                          working.release();
                          mayReturn.acquireUninterruptibly();
                          return held.isValid();
                        }));
    working.acquire();
    task.thread().interrupt();
    renewAfter(STOP - 100);
    renewAfter(STOP - 100);
    assertEquals(List.of(), session.left());
    mayReturn.release();
    assertTrue(task.result().get());
    eventually(() -> session.left().size() == 1);
  }

  @Test
  void workRunsOnTheCallersThread() throws Exception {
    assertSame(Thread.currentThread(), connect().lock("a").call(held -> Thread.currentThread()));
  }

  @Test
  void anInterruptedWaitLeavesTheQueue() throws Exception {
    Holdfast client = connect();
    session.busy.add("a");
    var waiter = start(client.lock("a")::acquire);
    eventually(() -> !session.names().isEmpty());
    waiter.thread().interrupt();
    assertInstanceOf(
        InterruptedException.class,
        assertThrows(ExecutionException.class, waiter.result()::get).getCause());
    eventually(() -> session.names().isEmpty());
  }

  @Test
  void anInterruptAroundTheGrantLeavesNoPlace() throws Exception {
    Holdfast client = connect();
    session.beforeGrant = Thread.currentThread()::interrupt;
    assertThrows(InterruptedException.class, () -> client.lock("a").run(held -> hang()));
    eventually(() -> session.left().size() == 1 && core.holds.all().isEmpty());
  }

  @Test
  void onlyAnUnlimitedWaitInsideWorkIsACertainDeadlock() throws Exception {
    Holdfast client = connect();
    client
        .semaphore("a", 3, 2)
        .run(
            outer -> {
              client.semaphore("a", 3).run(Held::check);
              assertThrows(InvalidArgument.class, client.semaphore("a", 3, 2)::acquire);
              assertThrows(InvalidArgument.class, client.all("b", "a")::acquire);
              assertThrows(InvalidArgument.class, () -> client.once("a", "1").run(Held::check));
              assertThrows(InvalidArgument.class, () -> client.lead("a", "", Held::check));
              client.lock("a").tryAcquire().orElseThrow().close();
            });
    // Another thread may close the first.
    client.lock("a").acquire();
    client.lock("a").acquire();
  }

  @Test
  void anInterruptedThreadReleasesAndKeepsItsInterrupt() throws Exception {
    Held held = connect().lock("a").acquire();
    Thread.currentThread().interrupt();
    held.close();
    assertTrue(Thread.interrupted());
    eventually(() -> session.left().size() == 1);
  }

  @Test
  void aLossInterruptsTheWorkAndIsThrown() throws Exception {
    Holdfast client = connect();
    var lost =
        assertThrows(
            LockLost.class,
            () ->
                client
                    .lock("a")
                    .run(
                        held -> {
                          session.takeAway("a");
                          hang();
                        }));
    assertInstanceOf(InterruptedException.class, lost.getCause());
    eventually(() -> events.contains("lost"));
  }

  @Test
  void theCallbackEndsAReadFromASocketAndNoInterruptRemains() throws Exception {
    Holdfast client = connect();
    var loopback = InetAddress.getLoopbackAddress();
    try (var database = new ServerSocket(0, 1, loopback);
        var socket = new Socket(loopback, database.getLocalPort())) {
      var lost =
          assertThrows(
              LockLost.class,
              () ->
                  client
                      .lock("a")
                      .run(
                          held -> {
                            held.onLost(Scene::hang);
                            held.onLost(socket::close);
                            session.takeAway("a");
                            socket.getInputStream().read();
                          }));
      assertInstanceOf(SocketException.class, lost.getCause());
      assertFalse(Thread.interrupted());
    }
  }

  @Test
  void aLossLeavesTheApplicationsOwnInterrupt() throws Exception {
    Held held = connect().lock("a").acquire();
    Thread.currentThread().interrupt();
    session.takeAway("a");
    eventually(() -> !held.isValid());
    assertThrows(LockLost.class, held::close);
    assertTrue(Thread.interrupted());
  }

  @Test
  void anEnclosingHoldKeepsItsInterrupt() throws Exception {
    Holdfast client = connect();
    Held outer = client.lock("outer").acquire();
    Held inner = client.lock("inner").acquire();
    session.takeAway("inner");
    eventually(() -> !inner.isValid());
    jump(STOP);
    assertFalse(outer.isValid());
    assertThrows(LockLost.class, inner::close);
    assertTrue(Thread.currentThread().isInterrupted());
    assertThrows(LockLost.class, outer::close);
    assertFalse(Thread.interrupted());
  }

  @Test
  void aDetachedHoldInterruptsNoThreadAndIsClosedByAnother() throws Exception {
    Held held = connect().lock("a").acquire();
    held.detach();
    session.takeAway("a");
    eventually(() -> !held.isValid());
    assertFalse(Thread.interrupted());
    start(() -> assertThrows(LockLost.class, held::close)).result().get();
    held.close();
  }

  @Test
  void aHoldWhoseThreadHasDiedIsReportedAndKept() throws Exception {
    Holdfast client = connect();
    Held held = start(client.lock("a")::acquire).result().get();
    eventually(() -> events.contains("abandoned"));
    renewAfter(STOP - 100);
    renewAfter(STOP - 100);
    held.check();
    held.close();
    eventually(() -> session.left().size() == 1);
  }

  @Test
  void workThatReturnsAFutureWhoseTaskMayRunIsRefusedAndKeepsItsLock() throws Exception {
    Holdfast client = connect();
    var cancelled = new FutureTask<>(() -> 1);
    cancelled.cancel(true);
    var pending = new CompletableFuture<Integer>();
    var nested = CompletableFuture.completedFuture(pending);
    var holds = new ArrayList<Held>();
    for (Object future : List.of(cancelled, pending, nested, pending.minimalCompletionStage())) {
      assertThrows(
          InvalidArgument.class, () -> client.lock("a").call(it -> holds.add(it) ? future : null));
    }
    for (Object future : List.of(cancelled, List.of(cancelled))) {
      assertThrows(
          InvalidArgument.class,
          () -> client.once("a", "1").call(it -> holds.add(it) ? future : null));
    }
    // A timeout can do this while the task still runs.
    pending.complete(1);
    renewAfter(STOP - 100);
    renewAfter(STOP - 100);
    holds.forEach(Held::check);
    assertEquals(List.of(), session.left());
    session.takeAway("a");
    eventually(() -> holds.stream().noneMatch(Held::isValid));
    assertFalse(Thread.interrupted());
  }

  @Test
  void aFinishedFutureCountsByItsOutcome() throws Exception {
    Once once = connect().once("a", "1");
    var task = new FutureTask<>(() -> 1);
    task.run();
    for (Object done :
        List.of(
            task, CompletableFuture.completedFuture(1), CompletableFuture.completedStage(null))) {
      assertSame(done, once.call(it -> done).value().orElseThrow());
    }
    assertThrows(
        ArithmeticException.class,
        () -> once.call(it -> CompletableFuture.failedFuture(new ArithmeticException())));
    var wrapped =
        assertThrows(
            CompletionException.class,
            () -> once.call(it -> CompletableFuture.failedStage(new IOException())));
    assertInstanceOf(IOException.class, wrapped.getCause());
    assertEquals(List.of("SUCCEEDED", "SUCCEEDED", "SUCCEEDED", "FAILED", "FAILED"), results());
    assertTrue(core.holds.all().isEmpty());
  }

  @Test
  void aSuspensionIsNoticedByACheckAtOnceAndByAnInterruptSoon() throws Exception {
    Holdfast client = connect();
    Held checked = client.lock("a").acquire();
    checked.detach();
    Held interrupted = client.lock("b").acquire();
    suspend(STOP);
    assertThrows(LockLost.class, checked::check);
    assertThrows(InterruptedException.class, Scene::hang);
    assertFalse(interrupted.isValid());
  }

  @Test
  void anInterruptOfTheClientsOwnThreadsEndsNoRenewal() throws Exception {
    Held held = connect().lock("a").acquire();
    Thread.getAllStackTraces().keySet().stream()
        .filter(it -> it.getName().startsWith("holdfast-"))
        .forEach(Thread::interrupt);
    renewAfter(STOP - 100);
    renewAfter(STOP - 100);
    held.check();
  }
}
