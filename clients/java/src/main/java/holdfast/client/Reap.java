package holdfast.client;

import java.io.File;
import java.io.IOException;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Notes each hold for {@code holdfast reap}, which frees it when this process has ended. The
 * folder's path leads through a descriptor, so it exists only in a process whose end reap can
 * prove. Only threads of the application call this, so a slow disk delays no renewal.
 */
final class Reap {
  private static final String FOLDER = System.getenv().getOrDefault("HOLDFAST_REAP", "");

  /** This beginning of a handle identifies its lease. */
  private static final int DIGITS = 32;

  private static final AtomicBoolean HAS_WARNED = new AtomicBoolean();

  private Reap() {}

  static void note(String handle, Threads threads) {
    try {
      if (!FOLDER.isEmpty()) {
        file(handle).createNewFile();
      }
    } catch (IOException failure) {
      if (!HAS_WARNED.getAndSet(true)) {
        threads.warn(
            "reap",
            "holdfast reap cannot free this process's locks, which must inherit the descriptor in"
                + " HOLDFAST_REAP: "
                + failure.getMessage());
      }
    }
  }

  /** A note that stays only costs reap a call. */
  static void forget(String handle) {
    if (!FOLDER.isEmpty()) {
      file(handle).delete();
    }
  }

  private static File file(String handle) {
    return new File(FOLDER, handle.substring(0, DIGITS));
  }
}
