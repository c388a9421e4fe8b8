package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.Request.Route;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Semaphore;
import org.junit.jupiter.api.Test;

/** The warning of a wait that lasts long. */
class LongWaitTest extends Scene {
  private static final Answer BUSY =
      Answer.of(
          409,
          Json.write(Map.of("error", "busy", "holder", Map.of("owner", "web:7", "token", 42))));

  @Test
  void itNamesTheHolderTheOwnLocksAndTheCallerOnce() throws Exception {
    Holdfast client = connect();
    var answers = new Semaphore(1);
    when(
        it -> it.route() == Route.ACQUIRE && "b".equals(it.body().text("name")),
        request -> {
          answers.acquire();
          return BUSY;
        });
    start(() -> client.lock("a").call(held -> transfer(client)));
    eventually(() -> seen(Route.ACQUIRE).size() == 3);
    jump(30);
    eventually(() -> events.contains("waiting"));
    String text = texts.get(events.indexOf("waiting"));
    String start =
        "still waiting for lock \"b\" after 30 s; it is held by web:7 (token 42);"
            + " this caller holds \"a\"; it asked at ";
    assertTrue(text.startsWith(start), text);
    assertTrue(text.contains("LongWaitTest.transfer(LongWaitTest.java:"), text);
    assertTrue(text.endsWith(" in the thread \"application\""), text);

    jump(30);
    answers.release(2);
    eventually(() -> answers.availablePermits() == 0);
    assertEquals(1, warningsSoFar().size());
  }

  @Test
  void withoutAnAnswerTheHolderIsUnknownAndStandbysAreSilent() throws Exception {
    Holdfast client = connect();
    when(Route.ACQUIRE, request -> hang());
    start(() -> client.once("job", "1").run(attempt -> {}));
    start(
        () -> {
          client.lead("election", "", term -> {});
          return null;
        });
    start(() -> transfer(client));
    eventually(() -> seen(Route.ACQUIRE).size() == 3);
    jump(30);
    // Each of them has looked at the clock before it repeats its poll.
    eventually(() -> seen(Route.ACQUIRE).size() >= 6);
    List<String> warnings = warningsSoFar();
    assertEquals(1, warnings.size());
    assertTrue(warnings.get(0).contains("\"b\" after 30 s; its holder is unknown; it asked at"));
  }

  private static Held transfer(Holdfast client) throws InterruptedException {
    return client.lock("b").acquire();
  }

  private List<String> warningsSoFar() throws InterruptedException {
    core.threads.logged().await();
    return texts.stream().filter(it -> it.startsWith("still waiting")).toList();
  }
}
