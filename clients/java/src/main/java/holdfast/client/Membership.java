package holdfast.client;

import holdfast.client.HoldfastException.Closed;
import holdfast.client.Ticket.Role;
import holdfast.client.Ticket.Want;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;

/**
 * A place in a group, which the session takes again after each loss, and the following of that
 * group. If the place is refused, the following ends with that error.
 */
final class Membership {
  private static final int MAX_ID_BYTES = 1024;

  final String id;
  final Follow follow;
  private final Core core;
  private final List<Want> place;
  private Ticket ticket;

  /** The id may be null. A plain group has no shards. */
  Membership(Core core, String group, String id, int shards, Follow.Reader reader) {
    this.core = core;
    this.id = id == null ? uniqueId(core.settings) : id;
    Utf8.requireKey("the name of a group", group);
    Names.requireStable(this.id);
    byte[] value = Utf8.requireKey("the id of a member", this.id);
    Settings.require(
        value.length <= MAX_ID_BYTES,
        "the id of a member must have at most " + MAX_ID_BYTES + " bytes");
    String name = group + (shards == 0 ? "/members" : "/workers");
    place = List.of(new Want(name, shards + 1L, Ticket.SHARED, value));
    follow = new Follow(core, Follow.Subject.group(group, this.id, shards), reader);
  }

  void start() {
    follow.start();
    join();
  }

  /** Does nothing while it has its place. */
  synchronized void join() {
    if (ticket == null) {
      Ticket entered = core.enter(place, Role.MEMBER, Clock.NEVER, "");
      ticket = entered;
      entered.answered.thenRun(
          () -> {
            if (entered.failure != null) {
              follow.end(entered.failure);
            }
          });
    }
  }

  synchronized void leave() {
    if (ticket != null) {
      core.session.release(ticket);
      ticket = null;
    }
  }

  void close() {
    follow.end(() -> new Closed("this process has left the group"));
    leave();
  }

  private static String uniqueId(Settings settings) {
    return "%s:%08x".formatted(settings.owner, ThreadLocalRandom.current().nextInt());
  }
}
