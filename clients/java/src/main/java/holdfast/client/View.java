package holdfast.client;

import holdfast.client.HoldfastException.Closed;
import holdfast.client.HoldfastException.Unavailable;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Consumer;

/**
 * The newest state of the keys with a prefix, which a thread of the client keeps up to date until
 * it is closed. Any thread may use it.
 */
public final class View implements AutoCloseable {
  /** One state that the cluster has had. It never changes, and is equal only to itself. */
  @SuppressWarnings("PMD.LooseCoupling") // A Map cannot make a changed copy.
  public static final class Snapshot {
    private final Tree values;
    private final long revision;

    /** The same state as a stale one, or null if this is that. */
    private final Snapshot stale;

    private Snapshot(Tree values, long revision, boolean isStale) {
      this.values = values;
      this.revision = revision;
      stale = isStale ? null : new Snapshot(values, revision, true);
    }

    /** All keys in order, with their whole names. */
    public Map<String, Bytes> values() {
      return values;
    }

    /** Returns a value as text. It fails like {@link Bytes#text}. */
    public Optional<String> get(String key) {
      return Optional.ofNullable(values.get(key)).map(Bytes::text);
    }

    /** The revision at which the cluster had this state. */
    public long revision() {
      return revision;
    }

    /** Whether no member had confirmed the state for 7 s, or the view was closed. */
    public boolean stale() {
      return stale == null;
    }
  }

  private final Clock clock;
  private final Follow follow;
  private volatile Snapshot newest;

  private View(Core core, String prefix) {
    clock = core.clock;
    follow = new Follow(core, Follow.Subject.prefix(prefix), new Mirror());
  }

  static View load(Core core, String prefix, double wait) throws InterruptedException {
    var view = new View(core, prefix);
    boolean isLoaded = false;
    try {
      view.follow.start();
      isLoaded = view.follow.await(() -> view.newest != null, core.clock.now() + wait);
      if (!isLoaded) {
        String what = view.follow.subject.what();
        throw new Unavailable(what + " were not loaded in time: " + view.follow.trouble());
      }
      return view;
    } finally {
      if (!isLoaded) {
        view.close();
      }
    }
  }

  /** Returns the newest state at once, also during an outage. It copies nothing. */
  public Snapshot snapshot() {
    // In this order, an old state never passes for one that has just been confirmed.
    boolean isStale = follow.hasEnded() || follow.isStale();
    return isStale ? newest.stale : newest;
  }

  /**
   * Waits until the newest snapshot is not the given one, which may be null, and returns it.
   *
   * @throws Closed if the view or its client is closed
   */
  public Snapshot next(Snapshot after) throws InterruptedException {
    return await(after, Clock.NEVER);
  }

  /** Like {@link #next(Snapshot)}, but returns the newest snapshot in any case after the wait. */
  public Snapshot next(Snapshot after, Duration wait) throws InterruptedException {
    return await(after, clock.now() + Settings.limit(wait));
  }

  /**
   * Calls the listener with the newest snapshot, now and after changes, on a thread of its own. A
   * slow one skips states. What it throws is logged.
   */
  public void onChange(Consumer<? super Snapshot> listener) {
    follow.listen(this::snapshot, listener);
  }

  /** Stops following. The last state stays, as stale. */
  @Override
  public void close() {
    follow.end(() -> new Closed("the view is closed"));
  }

  private Snapshot await(Snapshot after, double until) throws InterruptedException {
    follow.await(() -> !snapshot().equals(after), until);
    return snapshot();
  }

  private final class Mirror implements Follow.Reader {
    @Override
    public void apply(Follow.Update update) {
      List<Json> events = update.events();
      if (update.isReset()) {
        newest = new Snapshot(Tree.EMPTY.with(events), update.revision(), false);
      } else if (!events.isEmpty()) {
        long revision = events.get(events.size() - 1).get("kv").integer("mod_revision");
        newest = new Snapshot(newest.values.with(events), revision, false);
      }
    }

    @Override
    public boolean needsReset() {
      return true;
    }

    @Override
    public boolean outlastsRefusals() {
      return newest != null;
    }
  }
}
