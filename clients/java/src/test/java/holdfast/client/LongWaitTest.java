package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.concurrent.Future;
import org.junit.jupiter.api.Test;

/** The warnings of a wait that lasts long. */
class LongWaitTest extends Scene {
  @Test
  void itNamesTheOwnLocksAndTheCallerOnceAndStandbysAreSilent() throws Exception {
    Holdfast client = connect();
    session.busy.add("b");
    start(() -> client.once("b", "1").run(attempt -> {}));
    var caller = start(() -> client.lock("a").call(held -> transfer(client)));
    eventually(() -> session.names().size() == 3);
    eventually(() -> caller.thread().getState() == Thread.State.WAITING);
    renewAfter(30);
    eventually(() -> events.contains("waiting"));
    String text = texts.get(events.indexOf("waiting"));
    assertTrue(text.startsWith("still waiting for lock \"b\" after 30 s; "), text);
    assertTrue(text.contains("; this caller holds \"a\"; it asked at "), text);
    assertTrue(text.contains("LongWaitTest.transfer(LongWaitTest.java:"), text);
    assertTrue(text.endsWith(" in the thread \"application\""), text);

    renewAfter(30);
    core.threads.logged().await();
    assertEquals(List.of(text), texts.stream().filter(it -> it.startsWith("still")).toList());
  }

  @Test
  void aHolderReportsOnceWhereItHasTakenItsLockEvenIfThatCallHasReturned() throws Exception {
    Holdfast client = connect();
    start(() -> transferLater(client)).result().get().get();
    session.complain("b");
    session.complain("b");
    renewAfter(STOP - 100);
    core.threads.logged().await();
    assertEquals(List.of("blocking"), events);
    String text = texts.get(0);
    assertTrue(text.startsWith("\"b\" (label \"a\\nb\") has kept others waiting for 12 s; "), text);
    assertTrue(text.contains("LongWaitTest.transferLater(LongWaitTest.java:"), text);
    assertTrue(text.contains(" in the thread \"application\"; "), text);
    assertTrue(text.endsWith("\"web:7\" (label \"order 7\")"), text);
  }

  private static Future<Held> transferLater(Holdfast client) {
    return client.lock("b").label("a\nb").acquireAsync();
  }

  private static Held transfer(Holdfast client) throws InterruptedException {
    return client.lock("b").acquire();
  }
}
