package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_16BE;
import static java.nio.charset.StandardCharsets.UTF_16LE;
import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.client.HoldfastException.InvalidArgument;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.CharBuffer;
import java.nio.charset.Charset;
import java.security.GeneralSecurityException;
import java.util.Arrays;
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

  final Passwords passwords;
  private final Settings settings;
  private final boolean followsPassword;
  private final boolean followsPem;
  private final Signal outdated = new Signal();
  private volatile SSLContext tls;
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
    passwords = new Passwords(file == null ? settings.password : readPassword(), file != null);
    readPem();
  }

  /** Null stands for the JVM's default. */
  SSLContext tls() {
    return tls;
  }

  boolean canChange() {
    return followsPassword || followsPem;
  }

  void readSoon() {
    outdated.fire();
  }

  /** One step of the thread that follows the files. */
  void follow(Clock clock, Threads threads) throws InterruptedException {
    clock.await(outdated.next(), clock.now() + READ_INTERVAL, () -> {});
    String fault = "";
    if (followsPassword) {
      fault += report(threads, "password_file", () -> passwords.read(readPassword()));
    }
    if (followsPem) {
      fault += report(threads, "tls_file", this::readPem);
    }
    reportedFault = fault;
  }

  /** Returns the first line of a file in UTF-8 or UTF-16. */
  static String firstLine(byte[] content) throws IOException {
    var text = CharBuffer.allocate(content.length);
    boolean isText =
        !charset(content).newDecoder().decode(ByteBuffer.wrap(content), text, true).isError();
    String[] lines = text.flip().toString().replaceFirst("^\uFEFF", "").split("[\r\n]", 2);
    if (lines.length == 1 && content.length >= MAX_PASSWORD_BYTES) {
      throw new IOException("its first line is too long; check that this is the right file");
    } else if (lines.length == 1 && !isText) {
      throw new IOException("its first line is not text; save the file in UTF-8");
    } else if (lines[0].isEmpty()) {
      throw new IOException("its first line is empty; put the password there");
    }
    return lines[0];
  }

  private static Charset charset(byte[] content) {
    int start = content.length < 2 ? 0 : Short.toUnsignedInt(ByteBuffer.wrap(content).getShort());
    if (start == 0xfffe || (start > 0xff && (start & 0xff) == 0)) {
      return UTF_16LE;
    }
    return start == 0xfeff || (start > 0 && start <= 0xff) ? UTF_16BE : UTF_8;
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
