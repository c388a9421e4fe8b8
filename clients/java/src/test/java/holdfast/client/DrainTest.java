package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.HoldfastException.Closed;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.Semaphore;
import org.junit.jupiter.api.Test;

/** What threads add to the drain. tests/clients/test_drain.py has the common rules. */
class DrainTest extends Scene {
  private static final Duration LONG = Duration.ofHours(1);

  private final Semaphore working = new Semaphore(0);
  private final Semaphore mayReturn = new Semaphore(0);

  @Test
  void aLeaderIsStoppedWhenTheJobOnItsThreadHasEnded() throws Exception {
    Holdfast client = connect();
    Running<Void> leader =
        lead(
            client,
            "outer",
            term -> {
              client.once("job", "1").run(this::work);
              hang();
            });
    working.acquire();
    Running<Void> bystander = lead(client, "other", this::work);
    working.acquire();

    Running<Void> closing = drain(client);
    assertClosed(bystander);
    mayReturn.release();
    assertClosed(leader);
    closing.result().get();
    assertEquals(List.of("SUCCEEDED"), results());
    assertEquals(List.of("other", "job", "outer"), session.left());
  }

  @Test
  void aLeaderInsideAJobIsStoppedAtOnceAndTheJobContinues() throws Exception {
    Holdfast client = connect();
    var job =
        start(
            () ->
                client
                    .lock("job")
                    .call(
                        held -> {
                          assertThrows(Closed.class, () -> client.lead("a", "", this::work));
                          assertThrows(Closed.class, () -> client.lead("a", "", this::work));
                          assertFalse(Thread.interrupted());
                          return client.lock("inner").call(Held::isValid);
                        }));
    working.acquire();
    client.closeAfter(LONG);
    assertTrue(job.result().get());
  }

  @Test
  void aHoldThatWasPassedOnIsDrainedButAdmitsNoFurtherLock() throws Exception {
    Holdfast client = connect();
    Held held = client.lock("a").acquire();
    held.detach();
    Running<Void> closing = drain(client);
    assertThrows(Closed.class, client.lock("b")::acquire);
    held.put("k", "v");
    held.close();
    closing.result().get();
  }

  @Test
  void closeIsStillATaskForAnExecutor() throws Exception {
    Holdfast client = connect();
    var pool = Executors.newSingleThreadExecutor();
    // An overload of close would keep this from compiling.
    pool.submit(client::close).get();
    pool.shutdown();
    assertThrows(Closed.class, client.lock("a")::acquire);
  }

  private void work(Held held) throws InterruptedException {
    working.release();
    mayReturn.acquire();
    held.check();
  }

  private static Running<Void> lead(
      Holdfast client, String name, Task<Held, RuntimeException> task) {
    return start(
        () -> {
          client.lead(name, "", task);
          return null;
        });
  }

  /** Returns when the drain has begun. */
  private Running<Void> drain(Holdfast client) {
    Running<Void> closing =
        start(
            () -> {
              client.closeAfter(LONG);
              return null;
            });
    eventually(() -> !core.holds.admits(Thread.currentThread(), Ticket.Role.LEADER));
    return closing;
  }

  private static void assertClosed(Running<?> call) {
    Throwable failure = assertThrows(ExecutionException.class, call.result()::get).getCause();
    assertInstanceOf(Closed.class, failure);
  }
}
