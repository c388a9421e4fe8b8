package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.HoldfastException.Unavailable;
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
          public Answer send(Request request, Map<String, String> headers) {
            return Answer.of(status, "cause");
          }

          @Override
          public InetAddress address() {
            return null;
          }

          @Override
          public void close() {}
        };
    var dialer =
        new Connection.Dialer() {
          @Override
          public Connection open(URI member, InetAddress address) {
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
    var context = new Context(settings, new Credentials(settings), Clock.SYSTEM, threads, dialer);
    try {
      // On a loaded machine, the time may be over before any question has failed.
      for (double seconds = 0.05; ; seconds *= 2) {
        double deadline = Clock.SYSTEM.now() + seconds;
        var failure = assertThrows(Unavailable.class, () -> new Census(context).take(deadline));
        if (failure.getMessage().contains("cause")) {
          return failure.getMessage();
        }
      }
    } finally {
      threads.close();
    }
  }
}
