package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.InetAddress;
import java.net.URI;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The advice of a client that reaches no member at its start. */
@Timeout(120)
class CensusTest {
  @Test
  void withoutAnyAnswerTheVariableIsNamed() {
    assertTrue(failure("http://a", Answer.UNDONE).contains("ETCDCTL_ENDPOINTS"));
  }

  @Test
  void onlyABrokenPlainConnectionSuggestsTls() {
    assertTrue(failure("http://a", Answer.BROKEN).contains("cause; the member may need https"));
    assertFalse(failure("http://a", Answer.UNDONE).contains("need https"));
    assertFalse(failure("https://a", Answer.BROKEN).contains("need https"));
  }

  private static String failure(String endpoint, int status) {
    var connection =
        new Connection() {
          @Override
          public Answer send(Request request, Listener listener) {
            return Answer.of(status, "cause");
          }

          @Override
          public Address address() {
            return new Address(URI.create(endpoint), null);
          }

          @Override
          public void close() {}
        };
    var dialer =
        new Connection.Dialer() {
          @Override
          public Connection open(Address address) {
            return connection;
          }

          @Override
          public List<InetAddress> known(URI endpoint) {
            return List.of();
          }

          @Override
          public List<InetAddress> lookUp(URI member) {
            return List.of();
          }
        };
    var settings = new Settings(new Options().endpoints(endpoint), Map.of());
    var threads = new Threads();
    var credentials = new Credentials(settings);
    var cluster =
        new Cluster(new Context(settings, credentials, Clock.SYSTEM, threads, dialer, Defect.NONE));
    try {
      // On a loaded machine, the time may be over before any question has failed.
      for (double seconds = 0.05; ; seconds *= 2) {
        double deadline = Clock.SYSTEM.now() + seconds;
        var failure = assertThrows(Answer.Failure.class, () -> new Census(cluster).take(deadline));
        if (failure.getMessage().contains("cause")) {
          return failure.getMessage();
        }
      }
    } finally {
      threads.close();
    }
  }
}
