package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.HoldfastException.InvalidArgument;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

/** No error shows a secret that was given in the wrong place, not even in its causes. */
class SecretsTest {
  private static final String MARK = "Hush";
  private static final String PEM =
      "-----BEGIN PRIVATE KEY-----\nMIGH" + MARK + "AgEA/MBMG\n-----END PRIVATE KEY-----\n";

  /** A bare word is missing, because it is a valid host. */
  private static final List<String> NO_HOSTS =
      List.of(
          PEM,
          PEM.replace("\n", "\\n"),
          "LS0t" + MARK.repeat(20),
          "MIIE" + MARK.repeat(20),
          "eyJhbGciOiJIUzI1NiJ9.eyJ" + MARK + ".c2ln",
          "app:" + MARK,
          "a/" + MARK + "+b==",
          "https://app:" + MARK + "@db/ca.pem",
          MARK + " in words");

  private static final List<String> FILES =
      List.of("ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY", "HOLDFAST_PASSWORD_FILE");

  @Test
  void inPlaceOfAFile() {
    for (String secret : secrets()) {
      Path path = Path.of(secret);
      assertHidden("caCert", new Options().caCert(path), Map.of());
      assertHidden("cert", new Options().identity(path, path), Map.of());
      assertHidden("passwordFile", new Options().user("app").passwordFile(path), Map.of());
      for (String variable : FILES) {
        assertHidden(variable, new Options(), withFile(variable, secret));
        assertHidden(variable, new Options(), withFile(variable, secret + "\0"));
      }
    }
  }

  @Test
  void inPlaceOfAnEndpointAUserOrAChoice() {
    assertHidden("endpoint", new Options().endpoints("https://a/v3?token=" + MARK), Map.of());
    for (String secret : NO_HOSTS) {
      assertHidden("endpoint", new Options().endpoints("a", secret), Map.of());
      assertHidden("endpoint", new Options(), Map.of("ETCDCTL_ENDPOINTS", secret));
    }
    for (String secret : secrets()) {
      String user = secret.replace(":", "");
      assertHidden("user", new Options().user(user), Map.of());
      assertHidden("user", new Options(), Map.of("ETCDCTL_USER", user));
      assertHidden("ORDER", new Options(), Map.of("HOLDFAST_ENDPOINT_ORDER", secret));
    }
  }

  @Test
  void whatIsEvidentlyAPathOrAnAddressIsShown() {
    for (String path : List.of("/missing/ca", "./missing", "missing/ca.pem", "src/missing")) {
      String text = trace(new Options().caCert(Path.of(path)), Map.of());
      assertTrue(text.contains(path) && text.contains("no such file"), text);
    }
    assertTrue(trace(new Options().endpoints("unix://a"), Map.of()).contains("unix://a"));
  }

  @Test
  void aHostIsNotTakenForAToken() {
    var options = new Options().endpoints("surveyJobs.prod.invalid:2379");
    assertFalse(new Settings(options, Map.of()).endpoints.isEmpty());
  }

  private static List<String> secrets() {
    return Stream.concat(NO_HOSTS.stream(), Stream.of(MARK, MARK.repeat(2000))).toList();
  }

  private static Map<String, String> withFile(String variable, String value) {
    var variables = new HashMap<String, String>();
    switch (variable) {
      case "HOLDFAST_PASSWORD_FILE" -> variables.put("ETCDCTL_USER", "app");
      case "ETCDCTL_CERT" -> variables.put("ETCDCTL_KEY", "/dev/null");
      case "ETCDCTL_KEY" -> variables.put("ETCDCTL_CERT", "/dev/null");
      default -> {}
    }
    variables.put(variable, value);
    return variables;
  }

  private static void assertHidden(String option, Options options, Map<String, String> variables) {
    String text = trace(options, variables);
    assertFalse(text.contains(MARK), text);
    assertTrue(text.lines().findFirst().orElseThrow().contains(option), text);
  }

  private static String trace(Options options, Map<String, String> variables) {
    var text = new StringWriter();
    assertThrows(InvalidArgument.class, () -> new Credentials(new Settings(options, variables)))
        .printStackTrace(new PrintWriter(text));
    return text.toString();
  }
}
