package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.client.HoldfastException.Refused;
import holdfast.client.HoldfastException.Unavailable;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.URI;
import java.time.Duration;
import java.util.HexFormat;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.locks.ReentrantLock;

/**
 * A real cluster of one member for the tests of your program. It has no files, and ends with this
 * process at the latest. It is the program in HOLDFAST_BIN, or else {@code holdfast} on the path.
 */
@SuppressWarnings("PMD.TestClassWithoutTestCases")
public final class TestMember implements AutoCloseable {
  private static final String CURE =
      "put the binary holdfast on the path, or name it in HOLDFAST_BIN";

  private final Process process;
  private final URI endpoint;
  private final Queue<Holdfast> clients = new ConcurrentLinkedQueue<>();
  private final ReentrantLock turn = new ReentrantLock();

  private TestMember(Process process, URI endpoint) {
    this.process = process;
    this.endpoint = endpoint;
  }

  /**
   * Returns when the member serves.
   *
   * @throws Unavailable if the program cannot be started
   */
  public static TestMember start() {
    return launch(false);
  }

  /**
   * Like {@link #start}, for a test that must not reach a real cluster. Until the member is closed,
   * each new client of this JVM connects to it, unless it has the {@link #endpoint} of a test
   * member.
   *
   * @throws IllegalStateException if a client of another cluster is open
   */
  public static TestMember startIsolated() {
    return launch(true);
  }

  /** Its URL. */
  public String endpoint() {
    return endpoint.toString();
  }

  /** Returns a client, which is closed with the member. It ignores the environment. */
  public Holdfast connect() throws InterruptedException {
    return connect(new Options());
  }

  /** Like {@link #connect()}. The endpoints, the login and the files of TLS are ignored. */
  public Holdfast connect(Options options) throws InterruptedException {
    var settings = new Settings(options.forTestMember(endpoint()), Map.of());
    var client = new Holdfast(Core.connect(Context.of(settings, Clock.SYSTEM, Defect.NONE)));
    clients.add(client);
    return client;
  }

  /**
   * Takes a lock from its holders, as an operator can.
   *
   * @throws Refused if it has none
   */
  public void takeAway(String name) {
    command("take " + HexFormat.of().formatHex(Utf8.requireKey("the name", name)));
  }

  /** Closes all connections, and each new one until {@link #resume}. Leases continue to expire. */
  public void interrupt() {
    command("interrupt");
  }

  /** Ends an interruption. */
  public void resume() {
    command("resume");
  }

  /** Closes the clients from {@link #connect()}, and ends the member. */
  @Override
  public void close() {
    try {
      if (!clients.isEmpty() && process.isAlive()) {
        resume();
      }
      for (Holdfast client = clients.poll(); client != null; client = clients.poll()) {
        client.closeAfter(Duration.ZERO);
      }
    } finally {
      Isolation.remove(endpoint);
      process.destroyForcibly();
    }
  }

  private static TestMember launch(boolean isolates) {
    String named = System.getenv().getOrDefault("HOLDFAST_BIN", "");
    String program = named.isEmpty() ? "holdfast" : named;
    Process process = null;
    boolean isStarted = false;
    try {
      process =
          new ProcessBuilder(program, "test-member")
              .redirectError(ProcessBuilder.Redirect.INHERIT)
              .start();
      String url = process.inputReader(UTF_8).readLine();
      if (url == null) {
        throw new Unavailable(program + " has not started a member: " + CURE);
      }
      var member = new TestMember(process, URI.create(url));
      Isolation.add(member.endpoint, isolates);
      isStarted = true;
      return member;
    } catch (IOException missing) {
      throw (Unavailable)
          new Unavailable("cannot start " + program + ": " + CURE).initCause(missing);
    } finally {
      if (!isStarted && process != null) {
        process.destroyForcibly();
      }
    }
  }

  private void command(String line) {
    turn.lock();
    try {
      process.outputWriter(UTF_8).append(line).append('\n').flush();
      String answer = process.inputReader(UTF_8).readLine();
      if (!"ok".equals(answer)) {
        throw new Refused(answer == null ? "the member has ended" : answer);
      }
    } catch (IOException broken) {
      throw new UncheckedIOException("the member has ended", broken);
    } finally {
      turn.unlock();
    }
  }
}
