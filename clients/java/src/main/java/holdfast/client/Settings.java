package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.client.HoldfastException.InvalidArgument;
import java.io.IOException;
import java.net.InetAddress;
import java.net.URI;
import java.net.URISyntaxException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.OptionalDouble;
import java.util.function.Consumer;

/** The options, the variables and the defaults, combined and checked. */
final class Settings {
  private static final long MAX_TTL = (1L << 32) - 1;
  private static final long LEAST_DEFAULT_TTL = 10;
  private static final long USUAL_DEFAULT_TTL = 30;
  private static final int DEFAULT_PORT = 2379;
  private static final String DEFAULT_ENDPOINT = "127.0.0.1:2379";
  private static final int MAX_OWNER_BYTES = 256;

  /** In the order in which this client tries them. */
  final List<URI> endpoints;

  /** The application has chosen that order. */
  final boolean isListed;

  /** The TTL to ask for. */
  final long ttl;

  /** The cluster may raise the TTL to its own default. */
  final boolean isTtlOpen;

  /** By default it follows the granted TTL. */
  final OptionalDouble grace;

  final double timeout;

  /** Infinite without a watchdog. */
  final double watchdog;

  final String owner;

  /** Null without a hook. */
  final Consumer<? super LockEvent> onLock;

  /** Empty without a login. */
  final String user;

  final String password;

  // The files are null where they are not set.
  final GivenFile passwordFile;
  final GivenFile caCert;
  final GivenFile cert;
  final GivenFile key;

  private final Map<String, String> variables;

  /** Throws {@link InvalidArgument}. */
  Settings(Options options, Map<String, String> variables) {
    this.variables = variables;
    double limit = positive("ttl", options.ttl, USUAL_DEFAULT_TTL);
    require(limit == Math.rint(limit) && limit <= MAX_TTL, "ttl must be whole seconds, below 2^32");
    grace =
        options.grace == null
            ? OptionalDouble.empty()
            : OptionalDouble.of(Clock.seconds(options.grace));
    require(
        grace.orElse(0) >= 0 && grace.orElse(0) <= limit / 2,
        "grace must be from 0 to half of the ttl of " + (long) limit + " s");
    isTtlOpen = options.ttl == null;
    ttl = (long) (isTtlOpen ? Math.max(LEAST_DEFAULT_TTL, Math.ceil(2 * grace.orElse(0))) : limit);
    timeout = positive("timeout", options.timeout, 5);

    watchdog = positive("watchdog", options.watchdog, Clock.NEVER);
    onLock = options.onLock;
    owner = options.owner == null ? host() + ":" + ProcessHandle.current().pid() : options.owner;
    require(
        owner.getBytes(UTF_8).length <= MAX_OWNER_BYTES,
        "owner must have at most " + MAX_OWNER_BYTES + " bytes");

    String[] login = (options.user == null ? variable("ETCDCTL_USER") : options.user).split(":", 2);
    boolean isGiven =
        options.password != null
            || options.passwordFile != null
            || (options.user != null && login.length > 1);
    String separate = isGiven ? options.password : variable("ETCDCTL_PASSWORD");
    user = login[0];
    password =
        separate != null && !separate.isEmpty() ? separate : login.length > 1 ? login[1] : "";
    passwordFile =
        user.isEmpty() || (isGiven && options.passwordFile == null)
            ? null
            : file(options.passwordFile, "passwordFile", "HOLDFAST_PASSWORD_FILE");
    require(
        passwordFile == null || password.isEmpty(),
        "passwordFile or HOLDFAST_PASSWORD_FILE conflicts with a password: set only one");
    // The user is not shown, because the variable may hold only the password.
    require(
        user.isEmpty() || passwordFile != null || !password.isEmpty(),
        "the user needs a password, or ETCDCTL_PASSWORD or HOLDFAST_PASSWORD_FILE");

    caCert = file(options.caCert, "caCert", "ETCDCTL_CACERT");
    cert = file(options.cert, "cert", "ETCDCTL_CERT");
    key = file(options.key, "key", "ETCDCTL_KEY");
    require(
        (cert == null) == (key == null),
        "set both cert and key (ETCDCTL_CERT, ETCDCTL_KEY), or neither");
    isListed = options.listedOrder == null ? asksForListed() : options.listedOrder;
    endpoints = endpoints(options.endpoints);
  }

  static void require(boolean isValid, String message) {
    if (!isValid) {
      throw new InvalidArgument(message);
    }
  }

  /** Returns the seconds of a wait. */
  static double limit(Duration wait) {
    require(!wait.isNegative(), "the wait must be 0 seconds or more");
    return Clock.seconds(wait);
  }

  static double positive(String name, Duration given, double otherwise) {
    double seconds = given == null ? otherwise : Clock.seconds(given);
    require(seconds > 0, name + " must be more than 0 seconds");
    return seconds;
  }

  /** Checks and orders the given endpoints, or for null those of the environment. */
  List<URI> endpoints(List<String> given) {
    String listed = given == null ? variable("ETCDCTL_ENDPOINTS") : String.join(",", given);
    require(
        !listed.contains("@") && !Secrets.hasKnown(listed),
        "an endpoint must not contain credentials or a key: pass user and password");
    String transport = variable("ETCDCTL_INSECURE_TRANSPORT").toLowerCase(Locale.ROOT);
    boolean prefersTls =
        caCert != null || cert != null || List.of("0", "f", "false").contains(transport);
    var found = new ArrayList<URI>();
    for (String text : (given == null && listed.isEmpty() ? DEFAULT_ENDPOINT : listed).split(",")) {
      if (!text.isBlank()) {
        found.add(endpoint(text.strip(), found.size() + 1, prefersTls ? "https://" : "http://"));
      }
    }
    require(!found.isEmpty(), "pass at least one endpoint, such as " + DEFAULT_ENDPOINT);
    if (!isListed) {
      Collections.shuffle(found);
    }
    return List.copyOf(found);
  }

  private boolean asksForListed() {
    String order = variable("HOLDFAST_ENDPOINT_ORDER");
    require(
        List.of("", "listed", "random").contains(order),
        "HOLDFAST_ENDPOINT_ORDER must be listed or random");
    return "listed".equals(order);
  }

  @SuppressWarnings("PMD.PreserveStackTrace") // The JDK's exception contains the text.
  private static URI endpoint(String text, int position, String scheme) {
    boolean hasScheme = text.contains("://");
    // Without a scheme, it could be NAME:PASSWORD. A query may have a token.
    String shown = hasScheme ? text.split("[?#]", 2)[0] : "[not shown]";
    String rule = " must be HOST:PORT, or that after http:// or https://";
    String advice = "endpoint " + shown + rule + " (number " + position + " of the list)";
    try {
      var url = new URI(hasScheme ? text : scheme + text);
      require(List.of("http", "https").contains(url.getScheme()) && url.getHost() != null, advice);
      require(List.of("", "/").contains(url.getPath()) && url.getPort() <= 0xffff, advice);
      int port = url.getPort() < 0 ? DEFAULT_PORT : url.getPort();
      return new URI(url.getScheme(), null, url.getHost(), port, null, null, null);
    } catch (URISyntaxException malformed) {
      throw new InvalidArgument(advice + ": " + malformed.getReason());
    }
  }

  private String variable(String name) {
    return variables.getOrDefault(name, "");
  }

  private GivenFile file(Path given, String option, String variable) {
    String names = option + " or " + variable;
    if (given != null) {
      return new GivenFile(names, given);
    }
    return variable(variable).isEmpty() ? null : GivenFile.parse(names, variable(variable));
  }

  /** The file spares a lookup, which can take seconds. */
  private static String host() {
    var file = Path.of("/proc/sys/kernel/hostname");
    try {
      return Files.exists(file)
          ? Files.readString(file).strip()
          : InetAddress.getLocalHost().getHostName();
    } catch (IOException unknown) {
      return "localhost";
    }
  }
}
