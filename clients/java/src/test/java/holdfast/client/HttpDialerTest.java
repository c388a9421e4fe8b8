package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;

import holdfast.client.Connection.Listener;
import java.io.IOException;
import java.net.ConnectException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.SocketAddress;
import java.net.URI;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The JDK's HttpClient before a socket on loopback. */
@Timeout(120)
class HttpDialerTest {
  @Test
  void aFullCommonPoolDelaysNoAnswer() throws Exception {
    var blocked = new Semaphore(0);
    for (int task = 0; task < ForkJoinPool.getCommonPoolParallelism(); task++) {
      ForkJoinPool.commonPool().execute(blocked::acquireUninterruptibly);
    }
    try (var member = listen()) {
      Connection connection = dial(member);
      var call = Scene.start(() -> connection.send(Request.QUESTION, Listener.NONE));
      try (Socket socket = member.accept()) {
        answer(socket);
        assertEquals("home", call.result().get().cluster());
      }
    } finally {
      blocked.release(ForkJoinPool.getCommonPoolParallelism());
    }
  }

  @Test
  void aCloseEndsAnIdleSocket() throws Exception {
    try (var member = listen()) {
      Connection connection = dial(member);
      var call = Scene.start(() -> connection.send(Request.QUESTION, Listener.NONE));
      try (Socket socket = member.accept()) {
        answer(socket);
        call.result().get();
        connection.close();
        awaitEnd(socket);
        // This also keeps the garbage collector from closing it.
        assertEquals(Answer.UNDONE, connection.send(Request.QUESTION, Listener.NONE).status());
      }
    }
  }

  @Test
  void anInterruptHangsUp() throws Exception {
    try (var member = listen()) {
      var call = Scene.start(() -> dial(member).send(Request.QUESTION, Listener.NONE));
      try (Socket socket = member.accept()) {
        assertEquals('P', socket.getInputStream().read());
        call.thread().interrupt();
        awaitEnd(socket);
      }
    }
  }

  @Test
  void aStreamJoinsItsChunksAndHangsUpAtAnInterruptOrASilence() throws Exception {
    for (double maxSilence : List.of(Clock.NEVER, 1.0)) {
      var messages = new LinkedBlockingQueue<String>();
      var listener =
          new Listener() {
            private volatile double limit = Clock.NEVER;

            @Override
            public double maxSilence() {
              return limit;
            }

            @Override
            public boolean message(Json message) {
              limit = maxSilence;
              return messages.add(message.text("n"));
            }
          };
      try (var member = listen()) {
        var request = new Request(Request.Route.FOLLOW, Map.of());
        var call = Scene.start(() -> dial(member).send(request, listener));
        try (Socket socket = member.accept()) {
          assertEquals('P', socket.getInputStream().read());
          String head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
          String chunks = "a\r\n{\"result\":\r\n" + "9\r\n{\"n\":1}}\n\r\n";
          socket.getOutputStream().write((head + chunks).getBytes(UTF_8));
          assertEquals("1", messages.take());
          if (Double.isInfinite(maxSilence)) {
            call.thread().interrupt();
          }
          awaitEnd(socket);
        }
      }
    }
  }

  @Test
  void onlyARequestWithoutAConnectionIsCertainlyUndone() throws Exception {
    Connection connection;
    SocketAddress address;
    try (var member = listen()) {
      address = member.getLocalSocketAddress();
      connection = dial(member);
      var call = Scene.start(() -> connection.send(Request.QUESTION, Listener.NONE));
      try (Socket socket = member.accept()) {
        assertEquals('P', socket.getInputStream().read());
      }
      assertEquals(Answer.BROKEN, call.result().get().status());
    }
    // A child that this JVM has just started, such as Surefire's ps, keeps the listener open
    // briefly.
    Scene.eventually(() -> isRefused(address));
    assertEquals(Answer.UNDONE, connection.send(Request.QUESTION, Listener.NONE).status());
  }

  @Test
  void aHangingNameServerLeavesTheKnownAddressInUse() throws Exception {
    var isFirst = new AtomicBoolean(true);
    HttpDialer.Resolver resolver =
        host -> isFirst.getAndSet(false) ? InetAddress.getAllByName("127.0.0.1") : Scene.hang();
    var dialer = new HttpDialer(resolver, () -> null, new Threads(), 0);
    try (var member = listen()) {
      member.setSoTimeout(60_000);
      var endpoint = URI.create("http://localhost:" + member.getLocalPort());
      for (int connection = 0; connection < 2; connection++) {
        var call =
            Scene.start(
                () ->
                    dialer.open(new Address(endpoint, null)).send(Request.QUESTION, Listener.NONE));
        try (Socket socket = member.accept()) {
          answer(socket);
          assertEquals("home", call.result().get().cluster());
        }
      }
    }
  }

  @Test
  void connectionsTakeAllAddressesOfThePreferredFamilyFirst() throws Exception {
    var all = new ArrayList<InetAddress>();
    for (String address : List.of("127.0.0.1", "::1", "127.0.0.2", "::1", "127.0.0.3", "::1")) {
      all.add(InetAddress.getByName(address));
    }
    var firsts = new HashSet<InetAddress>();
    // This keeps a port on which nothing listens.
    try (var unused = new Socket()) {
      unused.bind(new InetSocketAddress(0));
      var endpoint = URI.create("http://localhost:" + unused.getLocalPort());
      for (long salt = 1; firsts.size() < 3; salt++) {
        var dialer =
            new HttpDialer(
                host -> all.toArray(InetAddress[]::new), () -> null, new Threads(), salt);
        var used = new ArrayList<InetAddress>();
        for (int turn = 0; turn < 3; turn++) {
          Connection connection = dialer.open(new Address(endpoint, null));
          connection.send(Request.QUESTION, Listener.NONE);
          used.add(connection.address().ip());
          connection.close();
        }
        assertEquals(Set.of(all.get(0), all.get(2), all.get(4)), Set.copyOf(used));
        firsts.add(used.get(0));
      }
    }
  }

  private static boolean isRefused(SocketAddress address) {
    try (var socket = new Socket()) {
      socket.connect(address);
      return false;
    } catch (IOException failure) {
      return failure instanceof ConnectException;
    }
  }

  private static ServerSocket listen() throws IOException {
    return new ServerSocket(0, 1, InetAddress.getByName("127.0.0.1"));
  }

  private static Connection dial(ServerSocket member) {
    return new HttpDialer(InetAddress::getAllByName, () -> null, new Threads(), 0)
        .open(new Address(URI.create("http://127.0.0.1:" + member.getLocalPort()), null));
  }

  private static void answer(Socket socket) throws IOException {
    assertEquals('P', socket.getInputStream().read());
    socket
        .getOutputStream()
        .write(
            "HTTP/1.1 503 X\r\nholdfast-cluster: home\r\ncontent-length: 0\r\n\r\n"
                .getBytes(UTF_8));
  }

  private static void awaitEnd(Socket socket) throws IOException {
    socket.setSoTimeout(60_000);
    socket.getInputStream().readAllBytes();
  }
}
