package holdfast.client;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;

/** A connection, with what it has shown so far. It is closed when its last user releases it. */
final class Link {
  final Connection connection;

  /** The bytes of its requests that have no answer. */
  final AtomicLong unansweredBytes = new AtomicLong();

  /** What to run when its calls must move to another member. */
  final Set<Runnable> movers = ConcurrentHashMap.newKeySet();

  /** The cluster that its member has named. */
  volatile String cluster = "";

  /** When its member has last shown that it works. */
  volatile double heardAt = Clock.LONG_AGO;

  private final AtomicInteger users = new AtomicInteger(1);
  private volatile boolean isAbandoned;

  /** The caller is its first user. */
  Link(Connection connection) {
    this.connection = connection;
  }

  Address address() {
    return connection.address();
  }

  int users() {
    return users.get();
  }

  Link retain() {
    users.incrementAndGet();
    return this;
  }

  void release() {
    if (users.decrementAndGet() == 0) {
      connection.close();
    }
  }

  boolean isAbandoned() {
    return isAbandoned;
  }

  /** Releases it, and tells its other users to move. */
  void abandon() {
    isAbandoned = true;
    movers.forEach(Runnable::run);
    release();
  }
}
