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
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

/** The parts without I/O. */
class RulesTest {
  private static final List<URI> ENDPOINTS =
      Stream.of("a", "b", "c").map(it -> URI.create("http://" + it)).toList();

  private final Identity identity = new Identity();

  private Identity.News observe(int endpoint, String cluster, double now) {
    return identity.observe(ENDPOINTS.get(endpoint), cluster, ENDPOINTS, now);
  }

  @Test
  void oneForeignMemberReplacesNoCluster() {
    identity.settle("home");
    for (int second = 0; second < 60; second++) {
      assertNotEquals(Identity.News.REPLACED, observe(0, "other", second));
      assertNotEquals(Identity.News.REPLACED, observe(1, second % 8 == 0 ? "" : "other", second));
    }
  }

  @Test
  void aClientFollowsOnlyIfItsClusterIsGone() {
    for (String third : List.of("home", "")) {
      identity.settle("home");
      identity.served(-100);
      for (int second = 0; second <= 8; second++) {
        observe(2, third, second);
        observe(0, "other", second);
        observe(1, "other", second);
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
    assertEquals(Verdict.UNDONE, Scene.error(8, "too many requests").verdict(Route.PUT));
    assertEquals(Verdict.UNDONE, Scene.error(16, "invalid auth token").verdict(Route.PUT));
    assertEquals(Verdict.SERVED, Scene.error(8, "database space exceeded").verdict(Route.PUT));
    assertEquals(Verdict.UNKNOWN, Scene.error(14, "request timed out").verdict(Route.PUT));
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
        List.of("app", "a:b", 10L), List.of(settings.user, settings.password, settings.ttl));
    assertEquals("c", new Settings(new Options().password("c"), variables).password);
    assertNull(
        new Settings(new Options().user("app:c"), Map.of("HOLDFAST_PASSWORD_FILE", "f"))
            .passwordFile);
  }

  @Test
  void aTtlThatIsLeftOpenHasRoomForTheGrace() {
    var settings = new Settings(new Options().grace(Duration.ofSeconds(15)), Map.of());
    assertEquals(List.of(30L, true), List.of(settings.ttl, settings.isTtlOpen));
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
