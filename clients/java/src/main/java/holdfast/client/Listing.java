package holdfast.client;

import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.Identity.Home;
import holdfast.client.Request.Route;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.SortedMap;
import java.util.TreeMap;

/**
 * Reads the keys with a prefix in pages, all at one revision. The number of keys in a page follows
 * their size and the speed of the link.
 */
final class Listing {
  private static final int MAX_PAGE_KEYS = 10_000;

  /** Below this size, the time of a page is mostly latency, which a smaller one would not cure. */
  private static final int MIN_PAGE_BYTES = 32 << 10;

  private static final int MAX_PAGE_BYTES = 2 << 20;
  private static final double PAGE_SECONDS = 1;

  /** The first page has one key. If that is small, the second has so many, to end most listings. */
  private static final int FIRST_GROWTH = 128;

  private static final int GROWTH = 8;
  private static final int GROWTH_AFTER_FAILURE = 2;

  /** How often it starts again after a compaction. */
  private static final int MAX_STARTS = 8;

  private final Core core;
  private final String prefix;
  private final SortedMap<String, Bytes> found = new TreeMap<>();
  private int limit = 1;
  private int growth = FIRST_GROWTH;

  Listing(Core core, String prefix) {
    this.core = core;
    this.prefix = prefix;
  }

  SortedMap<String, Bytes> read() throws InterruptedException {
    for (int start = 0; start < MAX_STARTS; start++) {
      found.clear();
      Home home = core.cluster.identity.home();
      if (readPages() && (home == null || home.equals(core.cluster.identity.home()))) {
        return Collections.unmodifiableSortedMap(found);
      }
    }
    throw new Unavailable("the history is compacted faster than the keys can be listed");
  }

  /** Returns false if its revision is gone. */
  private boolean readPages() throws InterruptedException {
    var fields = new HashMap<>(Keys.span(prefix));
    while (true) {
      fields.put("limit", limit);
      double began = core.clock.now();
      Answer answer = tryPage(new Request(Route.RANGE, fields));
      if (answer == null) {
        limit = 1;
        growth = GROWTH_AFTER_FAILURE;
        continue;
      } else if (answer.says("has been compacted", "is a future revision")) {
        return false;
      }
      Json page = Keys.success(answer, "read on the prefix", List.of(prefix));
      List<Json> pairs = page.list("kvs");
      pairs.forEach(it -> found.put(it.name("key"), new Bytes(it.bytes("value"))));
      if (!page.isSet("more") || pairs.isEmpty()) {
        return true;
      }
      resize(answer.text().length(), core.clock.now() - began);
      byte[] last = pairs.get(pairs.size() - 1).bytes("key");
      fields.put("key", Arrays.copyOf(last, last.length + 1));
      fields.putIfAbsent("revision", page.get("header").integer("revision"));
    }
  }

  /** Returns null if a smaller page may pass. Only the failure of a single key disproves that. */
  private Answer tryPage(Request request) throws InterruptedException {
    try {
      Answer answer = core.calls.make(request, core.deadline(), core::requireRunning);
      return limit > 1 && answer.isTooLarge() ? null : answer;
    } catch (Unavailable slow) {
      if (limit == 1) {
        throw slow;
      }
      return null;
    }
  }

  private void resize(int bytes, double took) {
    double room = Math.min(Math.max(bytes * PAGE_SECONDS / took, MIN_PAGE_BYTES), MAX_PAGE_BYTES);
    int fitting = (int) Math.min(Math.max(limit * room / bytes, 1), MAX_PAGE_KEYS);
    limit = Math.min(growth * limit, fitting);
    growth = Math.min(growth, GROWTH);
  }
}
