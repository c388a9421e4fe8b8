package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.HoldfastException.Busy;
import holdfast.client.HoldfastException.Closed;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.Request.Route;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import org.junit.jupiter.api.Test;

/** Waits without a thread. */
class AsyncTest extends Scene {
  @Test
  void aThousandWaitsNeedNoThreadsAndOneStream() throws Exception {
    Holdfast client = connect();
    session.busy.add("a");
    int threads = Thread.activeCount();
    var waits = new ArrayList<CompletableFuture<Long>>();
    for (int number = 0; number < 1000; number++) {
      waits.add(client.readLock("a").callAsync(it -> CompletableFuture.completedStage(it.token())));
    }
    eventually(() -> session.names().size() == waits.size());
    assertTrue(Thread.activeCount() < threads + waits.size() / 10);
    assertEquals(1, seen(Route.LISTEN).size());
    session.free("a");
    assertEquals(waits.size(), waits.stream().map(CompletableFuture::join).distinct().count());
    eventually(() -> session.names().isEmpty());
  }

  @Test
  void aFutureThatEndsFirstLeavesTheQueue() throws Exception {
    Holdfast client = connect();
    session.busy.add("a");
    var cancelled = client.lock("a").acquireAsync();
    var timedOut = client.lock("a").acquireAsync();
    var call = client.lock("a").callAsync(CompletableFuture::completedFuture);
    eventually(() -> session.names().size() == 3);
    cancelled.cancel(false);
    timedOut.completeExceptionally(new IOException());
    call.cancel(false);
    eventually(() -> session.names().isEmpty());
  }

  @Test
  void aGrantThatCrossesACancellationIsReleased() throws Exception {
    Holdfast client = connect();
    for (int round = 1; round <= 200; round++) {
      var wait = client.lock("a").acquireAsync();
      for (int pause = 0; pause < round % 20 && !wait.isDone(); pause++) {
        Thread.yield();
      }
      if (!wait.cancel(false)) {
        wait.get().close();
      }
    }
    // Commands keep their order, so this follows all others.
    client.lock("b").run(Held::check);
    eventually(() -> session.names().isEmpty() && core.holds.all().isEmpty());
  }

  @Test
  void theLockIsKeptUntilTheStageEndsAndALossReplacesItsResult() throws Exception {
    var stage = new CompletableFuture<String>();
    var lost = new Semaphore(0);
    var call =
        connect()
            .lock("a")
            .callAsync(
                held -> {
                  held.onLost(lost::release);
                  session.takeAway("a");
                  return stage;
                });
    lost.acquire();
    renewAfter(STOP - 100);
    assertFalse(call.isDone());
    assertEquals(List.of(), session.left());
    stage.complete("paid");
    assertTrue(assertInstanceOf(LockLost.class, failure(call)).getMessage().contains("taken away"));
    eventually(() -> session.names().isEmpty());
  }

  @Test
  void workThatThrowsOrReturnsNoStageReleasesItsLock() throws Exception {
    Lock lock = connect().lock("a");
    assertInstanceOf(NullPointerException.class, failure(lock.callAsync(held -> null)));
    var call =
        lock.callAsync(
            held -> {
              throw new IOException();
            });
    assertInstanceOf(IOException.class, failure(call));
    eventually(() -> session.left().size() == 2);
  }

  @Test
  void aDependentThatBlocksDelaysNoRenewal() throws Exception {
    Holdfast client = connect();
    session.busy.add("a");
    var running = new Semaphore(0);
    var mayReturn = new Semaphore(0);
    var closed =
        client
            .lock("a")
            .acquireAsync()
            .thenCompose(
                held -> {
                  running.release();
                  mayReturn.acquireUninterruptibly();
                  return held.closeAsync().thenCompose(done -> held.released());
                });
    eventually(() -> !session.names().isEmpty());
    session.free("a");
    running.acquire();
    renewAfter(STOP - 100);
    renewAfter(STOP - 100);
    mayReturn.release();
    closed.get();
    assertEquals(List.of("a"), session.left());
  }

  @Test
  void failuresArriveThroughTheFuture() throws Exception {
    Holdfast client = connect();
    session.busy.add("a");
    var tried = client.lock("a").waitAtMost(Duration.ZERO).acquireAsync();
    assertEquals(
        Optional.of(new Busy.Holder("web:7", 42, "order 7")),
        assertInstanceOf(Busy.class, failure(tried)).holder());
    var waiting = client.lock("a").acquireAsync();
    client.close();
    assertInstanceOf(Closed.class, failure(waiting));
    assertInstanceOf(Closed.class, failure(client.lock("a").acquireAsync()));
  }

  private static Throwable failure(Future<?> future) {
    return assertThrows(ExecutionException.class, future::get).getCause();
  }
}
