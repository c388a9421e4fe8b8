package holdfast.client;

import java.net.URI;
import java.util.Map;

/** The way to one member. Only the client's own threads send on it. */
interface Connection {
  interface Dialer {
    /** Does no I/O. The connection is made by its first request. */
    Connection open(URI endpoint);
  }

  /**
   * Sends the request with these headers. A failure is an answer too, and an interrupt hangs up.
   */
  Answer send(Request request, Map<String, String> headers) throws InterruptedException;

  /** Does not block. */
  void close();
}
