package holdfast.client;

/**
 * Work under a lock, which runs on the caller's thread. If it returns a Future or a
 * CompletionStage, the call waits for that and keeps the lock, and throws its failure in a
 * CompletionException.
 */
@FunctionalInterface
public interface Work<H extends Held, T, E extends Exception> {
  /** Must stop soon after an interrupt. */
  T call(H held) throws E, InterruptedException;
}
