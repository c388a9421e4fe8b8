package holdfast.client;

import java.net.InetAddress;
import java.util.concurrent.ThreadLocalRandom;

/** What all parts of one client share. Tests replace the clock and the dialer. */
record Context(
    Settings settings,
    Credentials credentials,
    Clock clock,
    Threads threads,
    Connection.Dialer dialer,
    Defect defect) {
  static Context of(Settings settings, Clock clock, Defect defect) {
    var credentials = new Credentials(settings);
    var threads = new Threads();
    long salt = settings.isListed ? 0 : ThreadLocalRandom.current().nextLong();
    var dialer = new HttpDialer(InetAddress::getAllByName, credentials::tls, threads, salt);
    return new Context(settings, credentials, clock, threads, dialer, defect);
  }
}
