package holdfast.client;

import holdfast.client.HoldfastException.InvalidArgument;
import java.io.IOException;
import java.nio.file.AccessDeniedException;
import java.nio.file.FileSystemException;
import java.nio.file.Files;
import java.nio.file.InvalidPathException;
import java.nio.file.NoSuchFileException;
import java.nio.file.Path;
import java.util.stream.Stream;

/**
 * A file that an option or a variable names. Its path may be a secret in the wrong place, so only
 * its label appears in messages. The JDK's exceptions contain the path, and never become causes.
 */
final class GivenFile {
  private static final String NOT_SHOWN =
      "[not shown: a relative path that does not exist, or the content of a file"
          + " instead of its path]";

  private final Path path;
  private final String label;

  /** The option is the name of the option and its variable. */
  GivenFile(String option, Path given) {
    path = given.toAbsolutePath();
    label = (Secrets.isPath(given.toString()) ? path : NOT_SHOWN) + " (" + option + ")";
  }

  @SuppressWarnings("PMD.PreserveStackTrace")
  static GivenFile parse(String option, String text) {
    try {
      return new GivenFile(option, Path.of(text));
    } catch (InvalidPathException malformed) {
      throw new InvalidArgument(option + " must be a path: " + malformed.getReason());
    }
  }

  @SuppressWarnings("PMD.PreserveStackTrace")
  byte[] read(int limit) throws IOException {
    try (var file = Files.newInputStream(path)) {
      return file.readNBytes(limit);
    } catch (NoSuchFileException missing) {
      throw new IOException("no such file");
    } catch (AccessDeniedException denied) {
      throw new IOException("permission denied");
    } catch (FileSystemException fault) {
      throw new IOException(fault.getReason());
    }
  }

  /**
   * A pipe can be read only once, and the number of a descriptor may later belong to another file.
   */
  boolean isLasting() {
    return Files.isRegularFile(path)
        && Stream.of("/dev/stdin", "/dev/fd", "/proc").noneMatch(path::startsWith);
  }

  @Override
  public String toString() {
    return label;
  }
}
