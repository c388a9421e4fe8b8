package holdfast.client;

import java.io.File;
import java.io.IOException;

/**
 * Notes a session's lease for {@code holdfast reap}, which frees it when this process has ended.
 * The folder's path leads through a descriptor, so it exists only in a process whose end reap can
 * prove. No work runs while the lease changes, so a slow disk delays no stop.
 */
final class Reap {
  private static final String FOLDER = System.getenv().getOrDefault("HOLDFAST_REAP", "");

  private Reap() {}

  static void note(long lease, Threads threads) {
    try {
      if (!FOLDER.isEmpty()) {
        file(lease).createNewFile();
      }
    } catch (IOException failure) {
      threads.warn(
          "reap",
          "holdfast reap cannot free this process's locks, which must inherit the descriptor in"
              + " HOLDFAST_REAP: "
              + failure.getMessage());
    }
  }

  /** A note that stays only costs reap a call. */
  static void forget(long lease) {
    if (!FOLDER.isEmpty()) {
      file(lease).delete();
    }
  }

  private static File file(long lease) {
    return new File(FOLDER, Long.toHexString(lease));
  }
}
