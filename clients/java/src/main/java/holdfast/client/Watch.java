package holdfast.client;

import holdfast.client.HoldfastException.Closed;
import java.time.Duration;
import java.util.Collections;
import java.util.Deque;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Consumer;

/**
 * The present state of some keys or of an election, and then each change in order. It continues
 * through outages, compactions and restores. The changes for a slow reader wait in the cluster. One
 * thread reads it, and any thread may close it.
 *
 * @param <T> {@link Update} or an optional {@link Holdfast.Leader}
 */
public final class Watch<T> implements AutoCloseable {
  /** The watch reads no further while so many characters of messages are unread. */
  private static final int MAX_UNREAD = 1 << 20;

  /** What a change costs beside its keys and values. */
  private static final int OVERHEAD = 256;

  /**
   * One state of the keys with a prefix. It never changes.
   *
   * @param values all keys in order
   * @param changes the keys that were written since the previous update. A deleted one is empty.
   * @param revision at which the cluster had this state
   * @param stale whether no member has confirmed the state for 7 s. Another update follows when one
   *     does.
   */
  public record Update(
      Map<String, Bytes> values,
      Map<String, Optional<Bytes>> changes,
      long revision,
      boolean stale) {}

  private record Unread<T>(T item, long size) {}

  private final Clock clock;
  private final Follow follow;
  private final Deque<Unread<T>> unread = new ConcurrentLinkedDeque<>();
  private final AtomicLong unreadSize = new AtomicLong();
  private final Source<T> source;
  private T last;
  private boolean wasStale;

  /** It turns the updates of the member into items. */
  private interface Source<T> {
    void apply(Follow.Update update, Consumer<Unread<T>> sink);

    /** The item that says that the last one has become stale or fresh, if there is such a thing. */
    default Optional<T> marked(T last, boolean isStale) {
      return Optional.empty();
    }
  }

  private Watch(Core core, Follow.Subject subject, Source<T> source) {
    clock = core.clock;
    this.source = source;
    follow = new Follow(core, subject, new Buffer());
  }

  static Watch<Update> ofPrefix(Core core, String prefix) {
    return new Watch<>(core, Follow.Subject.prefix(prefix), new Transactions()).start();
  }

  static Watch<Optional<Holdfast.Leader>> ofElection(Core core, String name) {
    return new Watch<>(core, Follow.Subject.election(name), new Leaders()).start();
  }

  /**
   * Waits for the next state. The first one is the present state.
   *
   * @throws Closed if the watch or its client is closed
   * @throws HoldfastException.PermissionDenied which also ends the watch
   */
  public T next() throws InterruptedException {
    return take(Clock.NEVER);
  }

  /** Like {@link #next}, but returns null after the wait. */
  public T poll(Duration wait) throws InterruptedException {
    return take(clock.now() + Settings.limit(wait));
  }

  /** Stops following. */
  @Override
  public void close() {
    follow.end(() -> new Closed("the watch is closed"));
  }

  private Watch<T> start() {
    follow.start();
    return this;
  }

  private T take(double until) throws InterruptedException {
    if (!follow.await(() -> !unread.isEmpty() || hasTurned(), until)) {
      return null;
    }
    Unread<T> next = unread.poll();
    if (next == null) {
      wasStale = !wasStale;
      return source.marked(last, wasStale).orElseThrow();
    }
    long before = unreadSize.getAndAdd(-next.size);
    if (before >= MAX_UNREAD) {
      follow.excuse();
      follow.changed.fire();
    }
    wasStale = false;
    last = next.item;
    return last;
  }

  private boolean hasTurned() {
    return last != null && follow.isStale() != wasStale && source.marked(last, true).isPresent();
  }

  private final class Buffer implements Follow.Reader {
    @Override
    public void apply(Follow.Update update) {
      source.apply(
          update,
          it -> {
            unreadSize.addAndGet(it.size);
            unread.add(it);
          });
    }

    @Override
    public boolean isReady() {
      return unreadSize.get() < MAX_UNREAD;
    }
  }

  @SuppressWarnings("PMD.LooseCoupling") // A Map cannot make a changed copy.
  private static final class Transactions implements Source<Update> {
    private Tree values = Tree.EMPTY;

    @Override
    public void apply(Follow.Update update, Consumer<Unread<Update>> sink) {
      List<Json> events = update.events();
      if (update.isReset()) {
        replace(events, update.revision(), sink);
        return;
      }
      for (int start = 0; start < events.size(); ) {
        long revision = revisionOf(events.get(start));
        var changes = new LinkedHashMap<String, Optional<Bytes>>();
        long size = OVERHEAD;
        do {
          Json event = events.get(start);
          String key = event.get("kv").name("key");
          Bytes value = Tree.valueOf(event);
          values = values.with(key, value);
          changes.put(key, Optional.ofNullable(value));
          size += sizeOf(event);
          start++;
        } while (start < events.size() && revisionOf(events.get(start)) == revision);
        sink.accept(new Unread<>(update(changes, revision), size));
      }
    }

    @Override
    public Optional<Update> marked(Update last, boolean isStale) {
      return Optional.of(new Update(last.values, Map.of(), last.revision, isStale));
    }

    /** One update has all differences. */
    private void replace(List<Json> events, long revision, Consumer<Unread<Update>> sink) {
      Tree before = values;
      values = Tree.EMPTY.with(events);
      var changes = new LinkedHashMap<String, Optional<Bytes>>();
      before.keySet().stream()
          .filter(it -> !values.containsKey(it))
          .forEach(it -> changes.put(it, Optional.empty()));
      values.forEach(
          (key, value) -> {
            if (!value.equals(before.get(key))) {
              changes.put(key, Optional.of(value));
            }
          });
      long size = OVERHEAD + events.stream().mapToLong(Transactions::sizeOf).sum();
      sink.accept(new Unread<>(update(changes, revision), size));
    }

    private Update update(Map<String, Optional<Bytes>> changes, long revision) {
      return new Update(values, Collections.unmodifiableMap(changes), revision, false);
    }

    private static long sizeOf(Json event) {
      Json pair = event.get("kv");
      return OVERHEAD + pair.text("key").length() + pair.text("value").length();
    }

    private static long revisionOf(Json event) {
      return event.get("kv").integer("mod_revision");
    }
  }

  private static final class Leaders implements Source<Optional<Holdfast.Leader>> {
    private Optional<Holdfast.Leader> known = Optional.empty();
    private boolean hasBegun;

    @Override
    public void apply(Follow.Update update, Consumer<Unread<Optional<Holdfast.Leader>>> sink) {
      for (Json message : update.messages()) {
        Json leader = message.get("election").get("leader");
        Optional<Holdfast.Leader> present =
            Optional.of(leader)
                .filter(it -> it.value() != null)
                .map(
                    it ->
                        new Holdfast.Leader(
                            it.name("value"), it.integer("term"), it.text("owner")));
        if (message.has("election") && (!hasBegun || !present.equals(known))) {
          hasBegun = true;
          known = present;
          sink.accept(new Unread<>(present, OVERHEAD + leader.text("value").length()));
        }
      }
    }
  }
}
