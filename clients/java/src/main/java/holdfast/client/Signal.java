package holdfast.client;

import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Announces changes of some state. Take {@link #next} before you read that state, and then wait.
 */
final class Signal {
  private final AtomicReference<CountDownLatch> next = new AtomicReference<>(new CountDownLatch(1));

  CountDownLatch next() {
    return next.get();
  }

  void fire() {
    next.getAndSet(new CountDownLatch(1)).countDown();
  }
}
