package holdfast.client;

import java.util.concurrent.CountDownLatch;

/**
 * Announces changes of some state. Take {@link #next} before you read that state, and then wait.
 */
final class Signal {
  private CountDownLatch next = new CountDownLatch(1);

  synchronized CountDownLatch next() {
    return next;
  }

  synchronized void fire() {
    next.countDown();
    next = new CountDownLatch(1);
  }
}
