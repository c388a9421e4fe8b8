package holdfast.client;

/**
 * Work under a lock, which runs on the caller's thread, and must wait for all that it starts. If it
 * returns a Future or a CompletionStage, whose end does not prove that of its task, the call throws
 * {@link HoldfastException.InvalidArgument} and does not release the lock.
 */
@FunctionalInterface
public interface Work<H extends Held, T, E extends Exception> {
  /** Must stop soon after an interrupt. */
  T call(H held) throws E, InterruptedException;
}
