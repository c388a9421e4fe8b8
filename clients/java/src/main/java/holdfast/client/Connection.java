package holdfast.client;

import java.net.InetAddress;
import java.net.URI;
import java.util.List;

/** The way to one member. Only the client's own threads send on it. */
interface Connection {
  interface Dialer {
    /** Does no I/O. Without an IP address, or with one that is outdated, connections take turns. */
    Connection open(Address address);

    /** The answer of the latest look-up of the endpoint's name, in this client's order. */
    List<InetAddress> known(URI endpoint);

    /** Asks again. It returns what is known if that fails or is slow. */
    List<InetAddress> lookUp(URI endpoint) throws InterruptedException;
  }

  /** Receives the parts of a response, on the thread that has sent its request. */
  interface Listener {
    Listener NONE = new Listener() {};

    /** The response counts as broken after so long without a byte. */
    default double maxSilence() {
      return Timing.MAX_ANSWER;
    }

    /** Some bytes have arrived. */
    default void progress() {
      // Only a call that could be repeated needs this.
    }

    /** Gets each message of a stream, and returns whether to continue. */
    default boolean message(Json message) throws InterruptedException {
      return true;
    }
  }

  /**
   * Returns the answer, or how the stream has ended. A failure is an answer too, and an interrupt
   * hangs up.
   */
  Answer send(Request request, Listener listener) throws InterruptedException;

  /** Its IP address is known after the first request. */
  Address address();

  /** Does not block. */
  void close();
}
