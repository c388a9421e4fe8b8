package holdfast.client;

import java.util.HashSet;
import java.util.Set;

/**
 * Recognizes a cluster of 0.9.0, whose members lack the routes of this library. One such member
 * proves nothing, because the others may be newer. It is for one thread.
 */
final class OldMembers {
  private static final String TEXT = "this library needs members of 0.10.0 or later";

  private final Cluster cluster;

  /** Where calls have failed since a newer member has last answered. */
  private final Set<Address> failed = new HashSet<>();

  private boolean hasMetOne;

  OldMembers(Cluster cluster) {
    this.cluster = cluster;
  }

  /** Returns what a failure at this address means. It is a refusal if all that answer are old. */
  Answer interpret(Address address, Answer failure) {
    // Once a session was attached, only a proxy or a rollback can lack the routes.
    if (cluster.attachedAt != null || failure.json().has("code") && !failure.isUnrouted()) {
      failed.clear();
      hasMetOne = false;
      return failure;
    }
    failed.add(address);
    hasMetOne |= failure.isUnrouted();
    if (hasMetOne && failed.containsAll(cluster.addresses())) {
      return Answer.refusal("CLUSTER_VERSION", TEXT);
    }
    return failure.isUnrouted() ? Answer.of(Answer.UNDONE, TEXT) : failure;
  }
}
