package holdfast.client;

import java.util.concurrent.Callable;

/** How work has ended: with a value, or else with a failure. */
record Outcome<T>(T value, Throwable failure) {
  @SuppressWarnings("PMD.AvoidCatchingGenericException") // The caller throws it again.
  static <T> Outcome<T> of(Callable<T> work) {
    try {
      return new Outcome<>(work.call(), null);
    } catch (Throwable failure) {
      return new Outcome<>(null, failure);
    }
  }

  /** Replaces the outcome by a stop, which keeps the work's failure as its cause. */
  Outcome<T> stoppedBy(Exception stop) {
    if (failure instanceof Error || stop.getClass().isInstance(failure)) {
      return this;
    }
    return new Outcome<>(null, stop.initCause(failure));
  }

  /** Returns the value, or throws the failure unchanged. The work has declared it as {@code E}. */
  @SuppressWarnings("unchecked")
  <E extends Throwable> T get() throws E {
    if (failure != null) {
      throw (E) failure;
    }
    return value;
  }
}
