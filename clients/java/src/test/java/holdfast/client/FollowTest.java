package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import holdfast.client.HoldfastException.Closed;
import holdfast.client.Request.Route;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;

/** Listeners and blocking readers. */
class FollowTest extends Scene {
  @Test
  void aListenerOutlastsItsExceptionAndItsInterrupt() throws Exception {
    Holdfast client = connect();
    updates.add(update(1, true, "blue"));
    var colors = new LinkedBlockingQueue<String>();
    try (View view = client.view("k")) {
      view.onChange(
          state -> {
            colors.add(state.get("k").orElseThrow());
            Thread.currentThread().interrupt();
            throw new IllegalStateException();
          });
      assertEquals("blue", colors.take());
      updates.add(update(2, true, "green"));
      eventually(() -> colors.contains("green"));
      eventually(() -> events.contains("callback"));
    }
  }

  @Test
  void aReaderThatStaysBehindEndsTheStreamAndResumesAtItsCursor() throws Exception {
    String large = "v".repeat(1 << 20);
    try (var watch = connect().watch("k")) {
      assertNull(watch.poll(Duration.ZERO));
      updates.add(update(1, true, large));
      updates.add(update(2, false, "small"));
      // The stream has ended when only the lane uses its link.
      eventually(() -> updates.size() == 1 && usersOfLane() == 1);
      assertEquals(large, watch.next().values().get("k").text());
      Watch.Update next = watch.next();
      assertEquals(
          Map.of("k", Optional.of(Bytes.of("small"))),
          (next.stale() ? watch.next() : next).changes());
      var cursors = seen(Route.FOLLOW).stream().map(it -> it.body().text("cursor"));
      assertEquals(List.of("", "c1"), cursors.toList());
    }
  }

  @Test
  void aCloseOnAnotherThreadEndsAReader() throws Exception {
    Holdfast client = connect();
    updates.add(update(1, true, "blue"));
    View view = client.view("k");
    var reader = start(() -> assertThrows(Closed.class, () -> readForEver(view)));
    view.close();
    reader.result().get();
    assertTrue(view.snapshot().stale());
    assertEquals(Optional.of("blue"), view.snapshot().get("k"));
  }

  private static void readForEver(View view) throws InterruptedException {
    for (View.Snapshot state = null; ; ) {
      state = view.next(state);
    }
  }

  private int usersOfLane() {
    Link link = Threads.uninterruptibly(() -> core.calls.lane.take(Clock.NEVER, () -> {}));
    link.release();
    return link.users();
  }

  private static Map<String, ?> update(int revision, boolean isReset, String value) {
    var pair =
        Map.of("key", Utf8.encode("k"), "value", Utf8.encode(value), "mod_revision", revision);
    var events = List.of(Map.of("kv", pair));
    return Map.of(
        "cursor", "c" + revision, "revision", revision, "reset", isReset, "events", events);
  }
}
