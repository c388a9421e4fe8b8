package holdfast.client;

import holdfast.client.HoldfastException.LockLost;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.Ticket.Want;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * One acquisition of a lock, which lasts until {@link #close}. Any thread may use and close it.
 *
 * <p>The work is <em>stopped</em> if the lock is lost, if a leader is asked to step down, if a
 * shard moves, or if the client is closed. That interrupts the thread that has acquired the lock,
 * and calls {@link #onLost}. Only a fence keeps work out that ignores this.
 *
 * <p>The end of stopped work clears the interrupt, and throws the reason for the stop. A thread has
 * only one flag, so that also clears an interrupt of your own that has come after the stop's.
 */
public sealed class Held implements AutoCloseable permits Attempt, Shard {
  /** Another client's request to release the lock. */
  public record Ask(String by, String reason) {}

  /** The {@link Held#slot} and the {@link Held#floor} for one name. */
  public record Place(int slot, long floor) {}

  private final Hold hold;
  private final Keys keys;

  Held(Hold hold) {
    this.hold = hold;
    keys = new Keys(hold.core, hold);
  }

  /** The fencing token, and a leader's term. It is higher than that of every earlier holder. */
  public long token() {
    return hold.token;
  }

  /** It is below the limit of a semaphore, and distinct among its holders. */
  public int slot() {
    return hold.places().get(0).slot();
  }

  /** The token of the oldest holder at the grant. All smaller tokens are gone for good. */
  public long floor() {
    return hold.places().get(0).floor();
  }

  /** Each name in the order of the request. Methods without a name are about the first. */
  public Map<String, Place> places() {
    var places = new LinkedHashMap<String, Place>();
    hold.places().forEach(it -> places.put(it.want().name(), new Place(it.slot(), it.floor())));
    return Collections.unmodifiableMap(places);
  }

  /** Whether the work may continue. It reads the clock, so it is accurate even after a pause. */
  public boolean isValid() {
    return hold.isWorking() && hold.reasonToStop() == null;
  }

  /** Throws {@link LockLost} or {@link HoldfastException.Closed} unless {@link #isValid}. */
  public void check() {
    HoldfastException stop = hold.reasonToStop();
    if (stop != null) {
      throw stop;
    } else if (!hold.isWorking()) {
      throw new LockLost("the lock " + hold.ticket.names() + " is released");
    }
  }

  /**
   * Runs the callback once, on a thread of its own, if the work is or has been stopped. Use it for
   * what an interrupt does not end, such as a JDBC statement or a read from a socket.
   */
  public void onLost(Callback callback) {
    hold.onStop(
        () -> {
          try {
            callback.run();
          } catch (Exception failure) {
            String text = "onLost of " + hold.ticket.names() + " has thrown " + failure;
            hold.core.threads.warn("callback", text);
          }
        });
  }

  /** Runs the callback once, on a thread of its own, when another client asks for the lock. */
  public void onAsked(Consumer<? super Ask> callback) {
    hold.ticket.asked.thenAccept(ask -> hold.core.threads.execute(() -> callback.accept(ask)));
  }

  /** Tells the {@link Options#watchdog} that the work is not stuck. */
  public void progress() {
    hold.progress();
  }

  /**
   * Lets a stop interrupt no thread. Call this before you pass the hold to another thread, which
   * must then use {@link #onLost} or {@link #check}.
   */
  public void detach() {
    hold.passOn();
  }

  /**
   * Reads a key if the lock is held at that moment, and fails like {@link #put} otherwise.
   *
   * @throws HoldfastException.InvalidArgument if the value is not UTF-8
   */
  public Optional<String> get(String key) throws InterruptedException {
    return keys.get(key);
  }

  /** Like {@link #get}, for any value. */
  public Optional<byte[]> getBytes(String key) throws InterruptedException {
    return keys.getBytes(key);
  }

  /**
   * Writes a key if the lock is held when the cluster applies the write. Stopped work can still
   * save its state during the grace, once it has cleared its interrupt. It is repeated like {@link
   * Holdfast#put}.
   *
   * @throws LockLost if the hold has ended. Nothing was written.
   * @throws HoldfastException.OutcomeUnknown if the timeout or the hold has ended before the answer
   * @throws InterruptedException which also leaves the outcome unknown
   */
  public void put(String key, String value) throws InterruptedException {
    keys.put(key, Utf8.encode(value));
  }

  /** Like {@link #put(String, String)}. */
  public void put(String key, byte[] value) throws InterruptedException {
    keys.put(key, value);
  }

  /** Deletes a key as {@link #put} writes one, and returns whether it existed. */
  public boolean delete(String key) throws InterruptedException {
    return keys.delete(key);
  }

  /** Like {@link Holdfast#compareAndSwap}, but fenced like {@link #put}. */
  public boolean compareAndSwap(String key, String expected, String value)
      throws InterruptedException {
    return transaction().compareAndSwap(key, expected, value);
  }

  /** Begins a transaction that is fenced like {@link #put}. */
  public Transaction transaction() {
    return new Transaction(keys);
  }

  /** Changes the value that {@link Holdfast#leader} returns. It fails like {@link #put}. */
  public void proclaim(String value) throws InterruptedException {
    keys.proclaim(Utf8.encode(value));
  }

  /** Like {@link #proclaim(String)}. */
  public void proclaim(byte[] value) throws InterruptedException {
    keys.proclaim(value);
  }

  /** Turns the lock into a read lock with the same token. Finish all writes before. */
  public void downgrade() throws InterruptedException {
    downgrade(hold.ticket.wants.get(0).name());
  }

  /** Like {@link #downgrade()}, for one of several names. */
  public void downgrade(String name) throws InterruptedException {
    change(name, 1, Ticket.SHARED);
  }

  /** Raises the limit or lowers the weight under which one of its names is held. */
  public void relax(String name, int limit, int weight) throws InterruptedException {
    Settings.require(weight >= 1 && weight <= limit, "the weight must be from 1 to the limit");
    change(name, weight, limit);
  }

  /**
   * Releases the lock, and clears the interrupt that a stop has caused. It waits up to 3 s for the
   * cluster, also if it is interrupted, and the client then completes the release. Later calls do
   * nothing.
   *
   * @throws LockLost if the work was stopped, or {@link HoldfastException.Closed} if the client's
   *     close did that
   */
  @Override
  public void close() {
    HoldfastException stop = hold.endWork();
    if (hold.releaseAndWait() && stop != null) {
      throw stop;
    }
  }

  /** Like {@link #close}, but no thread waits. */
  public CompletableFuture<Void> closeAsync() {
    var result = new CompletableFuture<Void>();
    finish(new Outcome<>(null, null), result);
    return result;
  }

  /**
   * Completes when the cluster has confirmed the release, however long an outage lasts. It fails
   * with {@link Unavailable} if the client is closed before that.
   */
  public CompletableFuture<Void> released() {
    return hold.ticket.left.thenAcceptAsync(
        isConfirmed -> {
          if (!isConfirmed) {
            throw new Unavailable("the client has ended before the release was confirmed");
          }
        },
        hold.core.threads);
  }

  /** Ends work without a thread, and passes its outcome on when the lock is released. */
  <T> void finish(Outcome<T> outcome, CompletableFuture<T> result) {
    HoldfastException stop = hold.endWork();
    Outcome<T> judged = hold.release() && stop != null ? outcome.stoppedBy(stop) : outcome;
    hold.ticket
        .left
        .copy()
        .completeOnTimeout(false, Clock.nanos(hold.releasePatience()), TimeUnit.NANOSECONDS)
        .thenRunAsync(() -> judged.passTo(result), hold.core.threads);
  }

  private void change(String name, long weight, long limit) throws InterruptedException {
    Settings.require(places().containsKey(name), "the hold lacks the name \"" + name + "\"");
    var end = new CompletableFuture<Supplier<HoldfastException>>();
    Core core = hold.core;
    var want = new Want(name, weight, limit, new byte[0]);
    core.session.relax(hold.ticket, new Ticket.Relax(want, end));
    if (!core.clock.await(Threads.latch(end), core.deadline(), () -> {})) {
      throw new HoldfastException.OutcomeUnknown(
          "the change of \"" + name + "\" was not confirmed in time, and may still take effect");
    } else if (end.join() != null) {
      throw end.join().get();
    }
  }

  /** A reaction to a stop, such as {@code statement::cancel}. What it throws is logged. */
  @FunctionalInterface
  public interface Callback {
    /** May run while or after the work returns. */
    void run() throws Exception;
  }
}
