package holdfast.client;

import holdfast.client.HoldfastException.Closed;
import holdfast.client.HoldfastException.OutcomeUnknown;
import holdfast.client.HoldfastException.Unauthenticated;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.Request.Route;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Set;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;

/**
 * Keeps published keys present. A sweep reads their leases in batches, and writes those that are
 * missing or have an earlier lease of this client, if they have not changed since that read.
 *
 * <p>The writes of published keys take turns. As they are numbered, a restoration that arrives late
 * then cannot undo a later write.
 */
final class Publisher {
  /** A client with few keys then reads about as often as it renews. */
  private static final double SWEEP_PAUSE = 3;

  /** It follows each batch that has written nothing, so the load does not grow with the keys. */
  private static final double BATCH_PAUSE = 0.25;

  // A batch fits a member's default limits for a transaction, and a slow link.
  private static final int BATCH_KEYS = 100;
  private static final int BATCH_BYTES = 128 << 10;

  /** After its creation, only the holder of the turn changes it. */
  private static final class Publication {
    final String key;
    final byte[] value;

    /** The leases of this client that the key may have. */
    final Set<Long> leases = new HashSet<>();

    /** The lease of the rival that was last logged, or null. */
    Long rival;

    /** Whether the key may have an earlier value. */
    volatile boolean isInDoubt = true;

    @SuppressWarnings("PMD.ArrayIsStoredDirectly") // The caller has copied it.
    Publication(String key, byte[] value) {
      this.key = key;
      this.value = value;
    }

    Map<String, ?> put(long lease) {
      leases.add(lease);
      return Map.of("key", Keys.key(key), "value", value, "lease", Long.toString(lease));
    }

    void confirm(long lease) {
      leases.retainAll(Set.of(lease));
      rival = null;
      isInDoubt = false;
    }
  }

  private final Core core;
  private final NavigableMap<String, Publication> published = new ConcurrentSkipListMap<>();
  private final Semaphore turn = new Semaphore(1, true);
  private boolean isSweeping;

  /** The refusals of the previous sweep and of this one. One that lasts is logged once. */
  private Set<String> oldRefusals = new HashSet<>();

  private Set<String> refusals = new HashSet<>();

  Publisher(Core core) {
    this.core = core;
  }

  List<String> keysUnder(String prefix) {
    return published.tailMap(prefix).keySet().stream()
        .takeWhile(it -> it.startsWith(prefix))
        .toList();
  }

  /** A write in doubt counts as applied, so no sweep brings an older value back. */
  void publish(String key, byte[] value) throws InterruptedException {
    Keys.key(key);
    double deadline = core.deadline();
    takeTurn(deadline);
    var publication = new Publication(key, value);
    Publication before = published.put(key, publication);
    boolean mayApply = false;
    try {
      publication.leases.addAll(before == null ? Set.of() : before.leases);
      long lease;
      Answer answer;
      do {
        lease = core.awaitSession(deadline, refusal -> false).id;
        mayApply = true;
        var request = new Request(Route.PUT, publication.put(lease));
        answer = core.writer.write(request, deadline, this::requireOpen);
        mayApply = answer.status() == 200;
      } while (answer.says("lease not found") && awaitOtherLease(lease, deadline));
      Keys.success(answer, "readwrite on the key", List.of(key));
      publication.confirm(lease);
    } catch (OutcomeUnknown doubt) {
      throw doubt;
    } catch (HoldfastException failure) {
      mayApply = false;
      throw failure;
    } finally {
      settle(key, mayApply ? publication : before);
    }
  }

  /** Runs a write, which ends the publication of its keys if it is applied or in doubt. */
  Answer overwrite(
      Collection<String> keys, Route route, double deadline, Threads.Blocking<Answer> write)
      throws InterruptedException {
    if (keys.stream().noneMatch(published::containsKey)) {
      return write.call();
    }
    takeTurn(deadline);
    boolean mayApply = true;
    try {
      Answer answer = write.call();
      mayApply = answer.status() == 200 && (route != Route.TXN || answer.json().isSet("succeeded"));
      return answer;
    } catch (OutcomeUnknown doubt) {
      throw doubt;
    } catch (HoldfastException failure) {
      mayApply = false;
      throw failure;
    } finally {
      if (mayApply) {
        keys.forEach(published::remove);
      }
      turn.release();
    }
  }

  /** Ends the turn of a publish. */
  private void settle(String key, Publication valid) {
    try {
      published.compute(key, (it, attempted) -> valid);
      if (valid != null && !isSweeping) {
        core.threads.repeat("holdfast-publications", core.holds::isClosing, this::sweep);
        isSweeping = true;
      }
    } finally {
      turn.release();
    }
  }

  private void takeTurn(double deadline) throws InterruptedException {
    if (!core.clock.acquire(turn, deadline, core::requireRunning)) {
      throw new Unavailable(
          "another write of a published key has not ended in time: " + core.cluster.trouble);
    }
  }

  /** A closing client must not restore the keys that end with its session. */
  private void requireOpen() {
    if (core.holds.isClosing()) {
      throw Holds.closed();
    }
  }

  /** Returns whether the session has got another lease by that time. */
  private boolean awaitOtherLease(long known, double until) throws InterruptedException {
    while (true) {
      CountDownLatch change = core.session.changed.next();
      Lease lease = core.session.lease();
      if (lease != null && lease.id != known) {
        return true;
      } else if (core.clock.now() >= until || core.holds.isClosing()) {
        return false;
      }
      core.clock.awaitBriefly(change, until);
    }
  }

  private void sweep() throws InterruptedException {
    Lease before = core.session.lease();
    awaitOtherLease(before == null ? 0 : before.id, core.clock.now() + SWEEP_PAUSE);
    oldRefusals = refusals;
    refusals = new HashSet<>();
    try {
      for (List<Publication> batch : batches()) {
        check(batch);
      }
    } catch (Unavailable | Closed passing) {
      // The session logs outages.
    } catch (HoldfastException refusal) {
      report("the keys", refusal);
    }
  }

  private List<List<Publication>> batches() {
    var batches = new ArrayList<List<Publication>>();
    int bytes = 0;
    for (Publication publication : published.values()) {
      int size = publication.key.length() + publication.value.length;
      if (batches.isEmpty()
          || batches.get(batches.size() - 1).size() == BATCH_KEYS
          || bytes + size > BATCH_BYTES) {
        batches.add(new ArrayList<>());
        bytes = 0;
      }
      batches.get(batches.size() - 1).add(publication);
      bytes += size;
    }
    return batches;
  }

  /** Halves a batch that is refused, so that one key cannot keep the others away. */
  private void check(List<Publication> batch) throws InterruptedException {
    long lease = core.awaitSession(core.deadline(), refusal -> false).id;
    try {
      if (reconcile(batch, lease)) {
        return;
      }
    } catch (Unavailable | Unauthenticated | Closed general) {
      throw general;
    } catch (HoldfastException refusal) {
      if (batch.size() == 1) {
        report('"' + batch.get(0).key + '"', refusal);
      } else {
        check(batch.subList(0, batch.size() / 2));
        check(batch.subList(batch.size() / 2, batch.size()));
      }
    }
    core.clock.sleep(core.clock.now() + BATCH_PAUSE, this::requireOpen);
  }

  /** Returns whether any key had to be written. */
  private boolean reconcile(List<Publication> batch, long lease) throws InterruptedException {
    Answer read = core.calls.make(readRequest(batch, lease), core.deadline(), this::requireOpen);
    if (read.success().isSet("succeeded")) {
      return false;
    }
    var found = new HashMap<String, Json>();
    for (Json response : read.json().list("responses")) {
      response.get("response_range").list("kvs").forEach(it -> found.put(it.name("key"), it));
    }
    takeTurn(core.deadline());
    try {
      List<Map<String, ?>> steps = new ArrayList<>();
      for (Publication publication : batch) {
        Json pair = found.getOrDefault(publication.key, new Json(null));
        if (publication.equals(published.get(publication.key))
            && needsWrite(publication, pair, lease)) {
          var unchanged =
              Map.of(
                  "key",
                  Keys.key(publication.key),
                  "target",
                  "MOD",
                  "mod_revision",
                  pair.integer("mod_revision"));
          var put = Map.of("request_put", publication.put(lease));
          var step = Map.of("compare", List.of(unchanged), "success", List.of(put));
          steps.add(Map.of("request_txn", step));
        }
      }
      if (!steps.isEmpty()) {
        var request = new Request(Route.TXN, Map.of("success", steps));
        Answer answer = core.writer.write(request, core.deadline(), this::requireOpen);
        // The session will notice that it has ended.
        if (!answer.says("lease not found")) {
          answer.success();
        }
      }
      return !steps.isEmpty();
    } finally {
      turn.release();
    }
  }

  /** While all keys have the session's lease and none is in doubt, it returns none of them. */
  private static Request readRequest(List<Publication> batch, long lease) {
    List<Map<String, ?>> areOwn = new ArrayList<>();
    List<Map<String, ?>> reads = new ArrayList<>();
    for (Publication publication : batch) {
      byte[] key = Keys.key(publication.key);
      // No key has a negative lease.
      long expected = publication.isInDoubt ? -1 : lease;
      areOwn.add(Map.of("key", key, "target", "LEASE", "lease", Long.toString(expected)));
      reads.add(Map.of("request_range", Map.of("key", key)));
    }
    return new Request(Route.TXN, Map.of("compare", areOwn, "failure", reads));
  }

  private boolean needsWrite(Publication publication, Json pair, long lease) {
    long found = pair.integer("lease");
    if (!pair.has("key") || found != lease && publication.leases.contains(found)) {
      return true;
    } else if (found == lease) {
      boolean isOutdated =
          publication.isInDoubt && !Arrays.equals(pair.bytes("value"), publication.value);
      if (!isOutdated) {
        publication.confirm(lease);
      }
      return isOutdated;
    } else if (!Long.valueOf(found).equals(publication.rival)) {
      publication.rival = found;
      String text =
          "another client has written the published key \"%s\": this client restores its value"
              + " only when the key is missing";
      core.threads.warn("rival", text.formatted(publication.key));
    }
    return false;
  }

  private void report(String what, HoldfastException refusal) {
    String text = "cannot keep " + what + " published: " + refusal.getMessage();
    if (refusals.add(text) && !oldRefusals.contains(text)) {
      core.threads.warn("unpublished", text);
    }
  }
}
