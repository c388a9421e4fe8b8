package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.client.HoldfastException.InvalidArgument;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.security.GeneralSecurityException;
import java.util.Arrays;
import java.util.concurrent.CountDownLatch;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;

/**
 * The password and the TLS files. A thread of their own reads them again, so a file system that
 * hangs delays no request. A faulty file leaves its last good content in use.
 */
final class Credentials {
  private static final double READ_INTERVAL = 2;

  /** A wrong path may lead to a huge file. */
  private static final int MAX_PASSWORD_BYTES = 64 << 10;

  private static final int MAX_PEM_BYTES = 4 << 20;

  /** A login waits no longer for the file, and a read that takes ten times as long hangs. */
  private static final double MAX_READ = 0.5;

  /** The user is empty without a login. The file is null unless the password comes from one. */
  record Account(String user, Passwords passwords, GivenFile file) {}

  private final Settings settings;
  private final boolean followsPassword;
  private final boolean followsPem;
  private final Signal outdated = new Signal();
  private final Signal reads = new Signal();
  private volatile Account account;
  private volatile double readingSince = Clock.NEVER;
  private volatile SSLContext tls;
  private CountDownLatch due = outdated.next();
  private byte[][] pem = new byte[3][];
  private String reportedFault = "";

  /** Reads the files for the first time, or throws {@link InvalidArgument}. */
  Credentials(Settings settings) {
    this.settings = settings;
    GivenFile file = settings.passwordFile;
    followsPassword = file != null && file.isLasting();
    followsPem =
        (settings.caCert != null || settings.cert != null)
            && Stream.of(settings.caCert, settings.cert, settings.key)
                .allMatch(it -> it == null || it.isLasting());
    var passwords = new Passwords(file == null ? settings.password : readPassword(), file != null);
    account = new Account(settings.user, passwords, file);
    readPem();
  }

  /** Null stands for the JVM's default. */
  SSLContext tls() {
    return tls;
  }

  boolean canChange() {
    return followsPassword || followsPem;
  }

  Account account() {
    return account;
  }

  /** Replaces the password file too. */
  void setLogin(String user, String password) {
    account = new Account(user, new Passwords(password, false), null);
  }

  /** Has the password file read again, and waits briefly for that. */
  void refresh(Clock clock) throws InterruptedException {
    if (followsPassword && account.file != null) {
      CountDownLatch read = reads.next();
      outdated.fire();
      clock.await(read, clock.now() + MAX_READ, () -> {});
    }
  }

  /** Warns once of each read that does not return. */
  void warnIfHanging(double now, Threads threads) {
    if (now >= readingSince + 10 * MAX_READ) {
      readingSince = Clock.NEVER;
      String text = "reading the password file " + settings.passwordFile + " hangs";
      threads.warn("password_file", text + "; its last content stays in use");
    }
  }

  /** One step of the thread that follows the files. */
  void follow(Clock clock, Threads threads) throws InterruptedException {
    clock.await(due, clock.now() + READ_INTERVAL, () -> {});
    due = outdated.next();
    String fault = "";
    Account present = account;
    if (followsPassword && present.file != null) {
      readingSince = clock.now();
      fault += report(threads, "password_file", () -> present.passwords.read(readPassword()));
      readingSince = Clock.NEVER;
      reads.fire();
    }
    if (followsPem) {
      fault += report(threads, "tls_file", this::readPem);
    }
    reportedFault = fault;
  }

  /** Returns the first line of a file in UTF-8. */
  static String firstLine(byte[] content) throws IOException {
    int end = 0;
    while (end < content.length && content[end] != '\r' && content[end] != '\n') {
      end++;
    }
    if (end == MAX_PASSWORD_BYTES) {
      throw new IOException("its first line is too long; check that this is the right file");
    }
    String line = decode(ByteBuffer.wrap(content, 0, end)).replaceFirst("^\uFEFF", "");
    // UTF-16 without a byte order mark is often valid UTF-8, and would become a wrong password.
    if (line.contains("\0")) {
      throw new IOException("its first line has a NUL character; save the file in UTF-8");
    } else if (line.isEmpty()) {
      throw new IOException("its first line is empty; put the password there");
    }
    return line;
  }

  private static String decode(ByteBuffer line) throws IOException {
    try {
      return UTF_8.newDecoder().decode(line).toString();
    } catch (CharacterCodingException fault) {
      throw new IOException("its first line is not valid UTF-8; save the file in UTF-8", fault);
    }
  }

  private String report(Threads threads, String event, Runnable read) {
    try {
      read.run();
      return "";
    } catch (InvalidArgument fault) {
      if (!reportedFault.contains(fault.getMessage())) {
        threads.warn(event, fault.getMessage() + "; its last content stays in use");
      }
      return fault.getMessage();
    }
  }

  private String readPassword() {
    try {
      return firstLine(settings.passwordFile.read(MAX_PASSWORD_BYTES));
    } catch (IOException fault) {
      throw new InvalidArgument("the password file " + settings.passwordFile, fault);
    }
  }

  private void readPem() {
    byte[][] contents = {readPem(settings.caCert), readPem(settings.cert), readPem(settings.key)};
    try {
      if (!Arrays.deepEquals(contents, pem)) {
        tls = Pem.context(contents[0], contents[1], contents[2]);
        pem = contents;
      }
    } catch (IOException | GeneralSecurityException | IllegalArgumentException fault) {
      var files = Stream.of(settings.caCert, settings.cert, settings.key).filter(it -> it != null);
      throw new InvalidArgument("one of " + files.toList() + " is not a readable PEM file", fault);
    }
  }

  private static byte[] readPem(GivenFile file) {
    try {
      return file == null ? null : file.read(MAX_PEM_BYTES);
    } catch (IOException fault) {
      throw new InvalidArgument(file + " is not a readable PEM file", fault);
    }
  }
}
