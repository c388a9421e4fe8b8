package holdfast.client;

/**
 * {@link Work} without a result. It must wait for all that it starts, because the library cannot
 * see a future that it drops.
 */
@FunctionalInterface
public interface Task<H extends Held, E extends Exception> {
  /** Must stop soon after an interrupt. */
  void run(H held) throws E, InterruptedException;
}
