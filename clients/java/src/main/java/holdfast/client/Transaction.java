package holdfast.client;

import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;

/**
 * Collects changes of keys, which {@link #commit} makes all at once if all expectations hold. A
 * later change or expectation of a key replaces the earlier one. It is for one thread.
 */
public final class Transaction {
  private final Keys keys;
  private final Map<String, Optional<Bytes>> changes = new LinkedHashMap<>();
  private final Map<String, Optional<Bytes>> expected = new LinkedHashMap<>();

  Transaction(Keys keys) {
    this.keys = keys;
  }

  /** Expects the key to have this value. */
  public Transaction expect(String key, String value) {
    expected.put(key, Optional.of(Bytes.of(value)));
    return this;
  }

  /** Expects the key to have this value. */
  public Transaction expect(String key, byte[] value) {
    expected.put(key, Optional.of(Bytes.of(value)));
    return this;
  }

  /** Expects that the key does not exist. */
  public Transaction expectAbsent(String key) {
    expected.put(key, Optional.empty());
    return this;
  }

  /** Writes the key. */
  public Transaction put(String key, String value) {
    changes.put(key, Optional.of(Bytes.of(value)));
    return this;
  }

  /** Writes the key. */
  public Transaction put(String key, byte[] value) {
    changes.put(key, Optional.of(Bytes.of(value)));
    return this;
  }

  /** Deletes the key. */
  public Transaction delete(String key) {
    changes.put(key, Optional.empty());
    return this;
  }

  /** Returns whether the expectations have held. It fails like {@link Holdfast#put}. */
  public boolean commit() throws InterruptedException {
    return keys.transact(changes, expected);
  }

  /** Null stands for no key. */
  boolean compareAndSwap(String key, String before, String after) throws InterruptedException {
    expected.put(key, Optional.ofNullable(before).map(Bytes::of));
    changes.put(key, Optional.ofNullable(after).map(Bytes::of));
    return commit();
  }
}
