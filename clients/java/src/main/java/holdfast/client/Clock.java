package holdfast.client;

import static java.nio.charset.StandardCharsets.US_ASCII;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.io.IOException;
import java.io.RandomAccessFile;
import java.time.Duration;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.DoubleAccumulator;
import java.util.function.DoubleSupplier;

/**
 * A monotonic clock that counts suspension on Linux. All times inside this package are its seconds.
 */
final class Clock {
  static final double NEVER = Double.POSITIVE_INFINITY;
  static final double LONG_AGO = Double.NEGATIVE_INFINITY;
  static final Clock SYSTEM = new Clock(uptime());

  /**
   * Timers stand still during a suspension, so no wait lasts longer without a look at the clock.
   */
  static final double SLICE = 0.5;

  private final DoubleSupplier uptime;
  private final DoubleAccumulator offset = new DoubleAccumulator(Math::max, LONG_AGO);

  /** The uptime may be coarse, and is 0 where it is unknown. */
  Clock(DoubleSupplier uptime) {
    this.uptime = uptime;
  }

  double now() {
    // In this order, a delay between the two readings cannot look like a suspension.
    double coarse = uptime.getAsDouble();
    double fine = System.nanoTime() / 1e9;
    offset.accumulate(coarse - fine);
    return fine + offset.get();
  }

  /** Returns whether the latch is open. It may return before that time, so call it in a loop. */
  boolean awaitBriefly(CountDownLatch latch, double until) throws InterruptedException {
    return latch.await(nanos(Math.min(until - now(), SLICE)), NANOSECONDS);
  }

  /**
   * Returns whether the latch has opened in time. Meanwhile, the check can end the wait by
   * throwing.
   */
  boolean await(CountDownLatch latch, double until, Runnable check) throws InterruptedException {
    while (!awaitBriefly(latch, until)) {
      check.run();
      if (now() >= until) {
        return latch.getCount() == 0;
      }
    }
    return true;
  }

  /** Returns whether the latch has opened in time, and keeps an interrupt for later. */
  boolean awaitUninterruptibly(CountDownLatch latch, double until) {
    return Threads.uninterruptibly(() -> await(latch, until, () -> {}));
  }

  /** Like {@link #await}, for a permit. */
  boolean acquire(Semaphore permits, double until, Runnable check) throws InterruptedException {
    while (!permits.tryAcquire(nanos(Math.min(until - now(), SLICE)), NANOSECONDS)) {
      check.run();
      if (now() >= until) {
        return false;
      }
    }
    return true;
  }

  void sleep(double until, Runnable check) throws InterruptedException {
    await(new CountDownLatch(1), until, check);
  }

  static long nanos(double seconds) {
    return (long) (seconds * 1e9);
  }

  static double seconds(Duration duration) {
    return duration.getSeconds() + duration.getNano() / 1e9;
  }

  /** The file stays open, so the clock also works when the process has run out of descriptors. */
  static DoubleSupplier uptime() {
    try {
      return new Uptime(new RandomAccessFile("/proc/uptime", "r"));
    } catch (IOException notLinux) {
      return () -> 0;
    }
  }

  /** Reads the file only when a cheap clock has ticked. A suspension moves the time of day. */
  private static final class Uptime implements DoubleSupplier {
    private static final long TICK_MILLIS = 10;

    private final RandomAccessFile file;
    private volatile long readAtTick;
    private volatile double seconds;

    Uptime(RandomAccessFile file) {
      this.file = file;
    }

    @Override
    public double getAsDouble() {
      long tick =
          (System.currentTimeMillis() + NANOSECONDS.toMillis(System.nanoTime())) / TICK_MILLIS;
      if (tick != readAtTick) {
        seconds = read();
        readAtTick = tick;
      }
      return seconds;
    }

    private synchronized double read() {
      byte[] line = new byte[32];
      try {
        file.seek(0);
        return Double.parseDouble(new String(line, 0, file.read(line), US_ASCII).split(" ")[0]);
      } catch (IOException | IndexOutOfBoundsException | NumberFormatException unknown) {
        return 0;
      }
    }
  }
}
