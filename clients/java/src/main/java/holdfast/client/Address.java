package holdfast.client;

import java.net.InetAddress;
import java.net.URI;

/** One address of an endpoint's name. The IP address is null until that name was looked up. */
record Address(URI endpoint, InetAddress ip) {
  @Override
  public String toString() {
    return endpoint.toString();
  }
}
