package holdfast.client;

import java.net.InetAddress;
import java.net.URI;
import java.util.List;
import java.util.Map;

/** The way to one member. Only the client's own threads send on it. */
interface Connection {
  interface Dialer {
    /** Does no I/O. The connection is made by its first request. */
    default Connection open(URI endpoint) {
      return open(endpoint, null);
    }

    /** The same for one address of the endpoint's name, unless that is null. */
    Connection open(URI endpoint, InetAddress address);

    /** The answer of the latest look-up of the endpoint's name. */
    List<InetAddress> known(URI endpoint);

    /** Asks again. It returns what is known if that fails or is slow. */
    List<InetAddress> lookUp(URI endpoint) throws InterruptedException;
  }

  /**
   * Sends the request with these headers. A failure is an answer too, and an interrupt hangs up.
   */
  Answer send(Request request, Map<String, String> headers) throws InterruptedException;

  /** Null before its first request. */
  InetAddress address();

  /** Does not block. */
  void close();
}
