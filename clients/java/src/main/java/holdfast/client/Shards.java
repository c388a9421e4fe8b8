package holdfast.client;

import java.util.Objects;
import java.util.concurrent.ThreadFactory;

/**
 * Describes this process's share of some work. It is immutable. A shard has one owner at a time,
 * the members' shares differ by at most one, and few shards move when a member comes or goes.
 */
public final class Shards {
  /** A session has at most 10,000 places, and the membership takes one. */
  private static final int MAX_COUNT = 9_999;

  private final Core core;
  private final Sharing.Terms terms;

  Shards(Core core, Sharing.Terms terms) {
    Settings.require(
        terms.count() >= 1 && terms.count() <= MAX_COUNT,
        "the count of the shards must be from 1 to " + MAX_COUNT);
    this.core = core;
    this.terms = terms;
  }

  /** With a stable id, a restarted process gets its shards back. The default is unique. */
  public Shards member(String id) {
    Objects.requireNonNull(id);
    return new Shards(
        core, new Sharing.Terms(terms.group(), terms.count(), id, terms.threads(), terms.label()));
  }

  /** Makes the threads of the work, such as {@code Thread.ofVirtual().factory()}. */
  public Shards threads(ThreadFactory factory) {
    Objects.requireNonNull(factory);
    return new Shards(
        core,
        new Sharing.Terms(terms.group(), terms.count(), terms.member(), factory, terms.label()));
  }

  /** Sets the {@link Lock#label label} of the request for each shard. */
  public Shards label(String label) {
    return new Shards(
        core,
        new Sharing.Terms(
            terms.group(), terms.count(), terms.member(), terms.threads(), Labels.checked(label)));
  }

  /**
   * Joins the group, and runs the task for each shard of this member on a thread of its own.
   *
   * <p>The task is stopped when its shard is lost or moves, and the shard moves on only when it has
   * returned. A task that returns by itself, or throws {@link HoldfastException.Unavailable}, runs
   * again after a second. Any other exception stops all shards, and is thrown here.
   *
   * <p>This ends only with an exception, such as that of an interrupt or of a close, and only after
   * all tasks have returned.
   */
  public <E extends Exception> void run(Task<Shard, E> task) throws E, InterruptedException {
    new Sharing(core, terms, task).run().<E>get();
  }
}
