package holdfast.client;

import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.function.Consumer;

/**
 * The options of {@link Holdfast#connect(Options)}, which checks them. Each overrides its
 * environment variable, and null restores the default.
 */
public final class Options {
  List<String> endpoints;
  Boolean listedOrder;
  Duration ttl;
  Duration grace;
  Duration timeout;
  Duration watchdog;
  String owner;
  Consumer<? super LockEvent> onLock;
  String user;
  String password;
  Path passwordFile;
  Path caCert;
  Path cert;
  Path key;

  /** Leaves all options at their defaults. */
  @SuppressWarnings("PMD.UnnecessaryConstructor") // javac demands it of a module's API.
  public Options() {
    // Null stands for each default.
  }

  /** Returns these options for the member of a test, which has neither TLS nor logins. */
  Options forTestMember(String endpoint) {
    return new Options()
        .endpoints(endpoint)
        .ttl(ttl)
        .grace(grace)
        .timeout(timeout)
        .watchdog(watchdog)
        .owner(owner)
        .onLock(onLock);
  }

  /** All members, as HOST:PORT or URLs. The default is ETCDCTL_ENDPOINTS, or 127.0.0.1:2379. */
  public Options endpoints(String... endpoints) {
    this.endpoints = endpoints == null ? null : List.of(endpoints);
    return this;
  }

  /**
   * Prefers the first endpoint, like HOLDFAST_ENDPOINT_ORDER=listed. By default, clients spread.
   */
  public Options listedOrder(boolean listedOrder) {
    this.listedOrder = listedOrder;
    return this;
  }

  /**
   * The locks of a dead process are free after this time, in whole seconds. By default the cluster
   * chooses, usually 30 s.
   */
  public Options ttl(Duration ttl) {
    this.ttl = ttl;
    return this;
  }

  /**
   * Work is stopped this long before its lock can expire: by default a fifth of the TTL, at most
   * half.
   */
  public Options grace(Duration grace) {
    this.grace = grace;
    return this;
  }

  /** The time to try a lock, read or write: by default 5 s. Connecting gets at least 20 s. */
  public Options timeout(Duration timeout) {
    this.timeout = timeout;
    return this;
  }

  /**
   * Work that does not call {@link Held#progress} for this long loses its lock. By default it never
   * does.
   */
  public Options watchdog(Duration watchdog) {
    this.watchdog = watchdog;
    return this;
  }

  /** The name that others see. The default is HOST:PID. */
  public Options owner(String owner) {
    this.owner = owner;
    return this;
  }

  /**
   * The hook for traces and metrics. It receives each {@link LockEvent.Phase phase} of each request
   * for a lock, also of those that {@link Holdfast#once}, {@link Holdfast#lead} and {@link
   * Holdfast#shards} make. It can {@link LockEvent#setLabel label} a request from the current
   * trace.
   *
   * <p>The hook runs on the caller's thread, so it sees that thread's trace and must be
   * thread-safe. It never runs on the thread that renews the session, so a slow hook delays only
   * its own call. These phases run on another thread than the one that has made the request:
   *
   * <ul>
   *   <li>{@code WAITED} of {@link Lock#acquireAsync} and {@link Lock#callAsync} runs on a pooled
   *       thread of the client, which then completes the future or starts the work. That thread has
   *       no trace, so take the parent of a span from the event's label.
   *   <li>{@code HELD} runs on the thread that closes the {@link Held}. For {@link Lock#callAsync}
   *       that is the one that completes the work's stage. If the caller never gets the hold, it is
   *       the thread of {@code WAITED}.
   *   <li>A shard that is granted has {@code WAITED} and {@code HELD} on the thread of its task.
   * </ul>
   *
   * <p>What the hook throws changes nothing for the request, and is logged as the event {@code
   * hook} at most once a minute.
   */
  public Options onLock(Consumer<? super LockEvent> hook) {
    onLock = hook;
    return this;
  }

  /** NAME or NAME:PASSWORD. The default is ETCDCTL_USER. */
  public Options user(String user) {
    this.user = user;
    return this;
  }

  /** The default is ETCDCTL_PASSWORD. */
  public Options password(String password) {
    this.password = password;
    return this;
  }

  /** Its first line is the password, and may change. The default is HOLDFAST_PASSWORD_FILE. */
  public Options passwordFile(Path passwordFile) {
    this.passwordFile = passwordFile;
    return this;
  }

  /** The PEM file of the trusted CAs. The default is ETCDCTL_CACERT, or the JVM's trust store. */
  public Options caCert(Path caCert) {
    this.caCert = caCert;
    return this;
  }

  /** The PEM files of this client. The defaults are ETCDCTL_CERT and ETCDCTL_KEY. */
  public Options identity(Path cert, Path key) {
    this.cert = cert;
    this.key = key;
    return this;
  }
}
