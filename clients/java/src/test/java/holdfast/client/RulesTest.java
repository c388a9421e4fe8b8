package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_16;
import static java.nio.charset.StandardCharsets.UTF_16LE;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.Answer.Verdict;
import holdfast.client.HoldfastException.InvalidArgument;
import holdfast.client.Request.Route;
import java.io.IOException;
import java.net.URI;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.OptionalInt;
import org.junit.jupiter.api.Test;

/** The parts without I/O. */
class RulesTest {
  private static final Timing TIMING = new Timing(30);

  @Test
  void fiveMinutesOfOutageCostFewAttempts() {
    var search = new Search(3);
    int attempts = 0;
    for (double now = 0; now < 300; now = Math.max(now, search.dueAt())) {
      search.ended(search.begin(now, Clock.NEVER, TIMING).orElseThrow());
      search.failed(now, Clock.NEVER, TIMING, 0);
      attempts++;
    }
    // Eight rounds until the pause is 10 s.
    assertEquals(3 * (8 + 29), attempts);
  }

  @Test
  void attemptsOverlapSoonerAsTheStopApproaches() {
    var search = new Search(3);
    assertEquals(OptionalInt.of(0), search.begin(0, 9, TIMING));
    assertEquals(OptionalInt.empty(), search.begin(2.9, 9, TIMING));
    assertEquals(OptionalInt.of(1), search.begin(3, 9, TIMING));
    assertEquals(OptionalInt.of(2), search.begin(5, 9, TIMING));
  }

  @Test
  void silentAttemptsEndOnlyTheSearchOfAClientWithoutHolds() {
    for (double stopAt : List.of(10.0, Clock.NEVER)) {
      var search = new Search(3);
      int attempts = 0;
      for (double now = 0; now < stopAt; now = search.dueAt()) {
        assertEquals(attempts % 3, search.begin(now, stopAt, TIMING).orElseThrow());
        attempts++;
      }
      assertEquals(Double.isFinite(stopAt) ? 7 : 3, attempts);
    }
  }

  @Test
  void aSoleAddressHasALimitedNumberOfAttempts() {
    var search = new Search(1);
    for (int attempt = 0; attempt < Search.MAX_ATTEMPTS; attempt++) {
      search.begin(10.0 * attempt, Clock.NEVER, TIMING).orElseThrow();
    }
    assertEquals(Clock.NEVER, search.dueAt());
  }

  @Test
  void oneForeignMemberReplacesNoCluster() {
    var identity = new Identity("home", 3);
    for (int second = 0; second < 60; second++) {
      assertNotEquals(Identity.News.REPLACED, identity.observe(0, "other", second));
      assertNotEquals(
          Identity.News.REPLACED, identity.observe(1, second % 8 == 0 ? "" : "other", second));
    }
  }

  @Test
  void aClientFollowsOnlyIfItsClusterIsGone() {
    for (String third : List.of("", "home")) {
      var identity = new Identity("home", 3);
      for (int second = 0; second <= 8; second++) {
        identity.observe(2, third, second);
        identity.observe(0, "other", second);
        identity.observe(1, "other", second);
      }
      assertEquals(new Identity.Home(third.isEmpty() ? "other" : "home", 1), identity.home());
    }
  }

  @Test
  void aRefusedPasswordIsTriedAgainAfterAPause() {
    var passwords = new Passwords("old", true);
    assertFalse(passwords.allRefused(0, 30));
    passwords.accepted("old", List.of(), 0);
    passwords.read("new ");
    assertEquals(List.of("new ", "new", "old"), passwords.candidates(0));
    assertTrue(passwords.accepted("old", List.of("new ", "new"), 0));
    assertEquals("old", passwords.candidates(0.9).get(0));
    assertEquals("new ", passwords.candidates(1).get(0));
    assertFalse(passwords.accepted("new", List.of("new "), 1));
    assertEquals("new", passwords.candidates(2).get(0));
    assertTrue(passwords.allRefused(2, 30));
    assertFalse(passwords.allRefused(32, 30));
  }

  @Test
  void aPasswordIsTheFirstLineInUtf8() throws IOException {
    assertEquals("sé:cret ", Credentials.firstLine("\uFEFFsé:cret \r\nmore".getBytes(UTF_8)));
    for (var charset : List.of(UTF_16, UTF_16LE)) {
      assertThrows(IOException.class, () -> Credentials.firstLine("secret\n".getBytes(charset)));
    }
    assertEquals("a", Credentials.firstLine(new byte[] {'a', '\n', -1}));
    for (byte[] wrong :
        List.of(new byte[0], new byte[] {'a', -1}, "a".repeat(1 << 16).getBytes(UTF_8))) {
      assertThrows(IOException.class, () -> Credentials.firstLine(wrong));
    }
  }

  @Test
  void jsonKeepsTextsAndLargeNumbers() {
    String text = "\"\\\n\u0000é😀";
    Json json =
        Json.parse(Json.write(Map.of("text", text, "list", List.of(Map.of("n", Long.MAX_VALUE)))));
    assertEquals(text, json.text("text"));
    assertEquals(Long.MAX_VALUE, json.list("list").get(0).integer("n"));
    for (String wrong :
        List.of("", "<html>", "{\"a\": 1", "{\"a\": 1} 2", "[1 2]", "\"\\x\"", "[".repeat(9999))) {
      assertNull(Json.parse(wrong).value(), wrong);
    }
  }

  @Test
  void onlyAMembersRefusalProvesThatNothingWasWritten() {
    assertEquals(Verdict.UNDONE, Scene.error(429, "", "too many requests").verdict(Route.PUT));
    assertEquals(Verdict.UNDONE, Scene.error(401, "", "invalid auth token").verdict(Route.PUT));
    assertEquals(
        Verdict.SERVED, Scene.error(429, "", "database space exceeded").verdict(Route.PUT));
    assertEquals(Verdict.UNKNOWN, Scene.error(503, "", "request timed out").verdict(Route.PUT));
    for (int status : List.of(200, 404, 429, 502)) {
      assertEquals(Verdict.UNKNOWN, Answer.of(status, "<html>").verdict(Route.PUT));
    }
  }

  @Test
  void optionsOverrideVariables() {
    var variables =
        Map.of(
            "ETCDCTL_ENDPOINTS",
            "a, http://[::1]:1/",
            "ETCDCTL_CACERT",
            "ca.pem",
            "ETCDCTL_USER",
            "app:a:b",
            "HOLDFAST_ENDPOINT_ORDER",
            "listed");
    var settings = new Settings(new Options(), variables);
    assertEquals(
        List.of(URI.create("https://a:2379"), URI.create("http://[::1]:1")), settings.endpoints);
    assertEquals(
        List.of("app", "a:b", 30L), List.of(settings.user, settings.password, settings.ttl));
    assertEquals("c", new Settings(new Options().password("c"), variables).password);
    assertNull(
        new Settings(new Options().user("app:c"), Map.of("HOLDFAST_PASSWORD_FILE", "f"))
            .passwordFile);
  }

  @Test
  void onlyTheHedgingDelayWithoutHoldsHasAnUpperLimit() {
    assertEquals(15, Timing.hedgingDelay(45, 0));
    assertEquals(10, Timing.hedgingDelay(Clock.NEVER, 45));
  }

  @Test
  void wrongOptionsAreRefusedWithoutShowingAPassword() {
    var wrong =
        List.of(
            new Options().endpoints(),
            new Options().endpoints("http://app:secret@a"),
            new Options().endpoints("a/path"),
            new Options().ttl(Duration.ofMillis(1500)),
            new Options().grace(Duration.ofSeconds(16)),
            new Options().timeout(Duration.ZERO),
            new Options().user("app"));
    for (Options options : wrong) {
      assertFalse(
          assertThrows(InvalidArgument.class, () -> new Settings(options, Map.of()))
              .getMessage()
              .contains("secret"));
    }
    assertThrows(
        InvalidArgument.class,
        () ->
            new Settings(
                new Options(), Map.of("ETCDCTL_USER", "app:a", "HOLDFAST_PASSWORD_FILE", "f")));
  }
}
