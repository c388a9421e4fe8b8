package holdfast.client;

import holdfast.client.HoldfastException.Unavailable;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.function.Consumer;

/**
 * This process as a member of a group, until it is closed. It joins again after each loss of the
 * session. Any thread may use it.
 */
public final class Group implements AutoCloseable {
  private final Membership membership;

  /** Only the thread that follows the group uses it. */
  private final Set<String> ids = new TreeSet<>();

  private volatile List<String> members = List.of();

  private Group(Core core, String name, String member) {
    membership = new Membership(core, name, member, 0, this::apply);
  }

  static Group join(Core core, String name, String member) throws InterruptedException {
    var group = new Group(core, name, member);
    Follow follow = group.membership.follow;
    boolean hasJoined = false;
    try {
      group.membership.start();
      hasJoined = follow.await(() -> group.members.contains(group.member()), core.deadline());
      if (!hasJoined) {
        String why = core.session.trouble().orElse(follow.trouble());
        throw new Unavailable("cannot join " + follow.subject.what() + " in time: " + why);
      }
      return group;
    } finally {
      if (!hasJoined) {
        group.close();
      }
    }
  }

  /** The id of this member. */
  public String member() {
    return membership.id;
  }

  /** The sorted ids of the living members, as last reported. */
  public List<String> members() {
    return members;
  }

  /**
   * Waits until the members are not the given ones, which may be null, and returns them.
   *
   * @throws HoldfastException.Closed if the group or its client is closed
   */
  public List<String> next(List<String> after) throws InterruptedException {
    membership.follow.await(() -> !members.equals(after), Clock.NEVER);
    return members;
  }

  /** Like {@link View#onChange}, for the members. */
  public void onChange(Consumer<? super List<String>> listener) {
    membership.follow.listen(this::members, listener);
  }

  /** Leaves the group, in the background. */
  @Override
  public void close() {
    membership.close();
  }

  private void apply(Follow.Update update) {
    if (update.isReset()) {
      ids.clear();
    } else if (update.messages().stream().noneMatch(it -> it.has("group"))) {
      return;
    }
    for (Json message : update.messages()) {
      message.get("group").list("left").forEach(it -> ids.remove(Utf8.decodeKey(it.bytes())));
      message.get("group").list("joined").forEach(it -> ids.add(Utf8.decodeKey(it.bytes())));
    }
    members = List.copyOf(ids);
  }
}
