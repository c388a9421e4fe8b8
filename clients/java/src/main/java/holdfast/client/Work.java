package holdfast.client;

/**
 * Work under a lock, which runs on the caller's thread, and must wait for all that it starts.
 *
 * <p>If it returns a Future or a CompletionStage that has finished, its result counts: the call
 * returns one that has succeeded, and throws the exception of one that has failed, a checked one in
 * a CompletionException. The task of an unfinished or cancelled one may still run, so the call
 * throws {@link HoldfastException.InvalidArgument} and does not release the lock. {@link Once#call}
 * waits for an unfinished one instead, and throws that only if it is cancelled or times out.
 */
@FunctionalInterface
public interface Work<H extends Held, T, E extends Exception> {
  /** Must stop soon after an interrupt. */
  T call(H held) throws E, InterruptedException;
}
