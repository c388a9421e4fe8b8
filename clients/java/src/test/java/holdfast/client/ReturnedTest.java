package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;

import java.io.IOException;
import java.nio.file.Path;
import java.util.AbstractList;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import java.util.function.UnaryOperator;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

/** How once judges what its work has returned. */
class ReturnedTest {
  private static final List<UnaryOperator<Object>> COLLECTIONS =
      List.of(
          it -> it,
          it -> List.of(Set.of(it)),
          it -> Collections.unmodifiableList(new ArrayList<>(List.of(it))),
          it -> Map.of("label", it),
          it -> Map.of(it, it).entrySet(),
          it -> new Object[] {it},
          Optional::of,
          CompletableFuture::completedStage);

  private static Outcome<Object> judge(Object value) {
    return Returned.judge(new Outcome<>(value, null));
  }

  private static Object failed() {
    return CompletableFuture.failedFuture(new ArithmeticException());
  }

  /** A future that ends when a thread waits for it. */
  private static Object ending(Consumer<CompletableFuture<Object>> end) {
    return new CompletableFuture<Object>() {
      @Override
      public Object get() throws InterruptedException, ExecutionException {
        end.accept(this);
        return super.get();
      }
    };
  }

  @Test
  void eachStandardCollectionIsSearched() {
    for (var collect : COLLECTIONS) {
      assertNull(judge(collect.apply(CompletableFuture.completedFuture(1))).failure());
      assertInstanceOf(ArithmeticException.class, judge(collect.apply(failed())).failure());
      Object lazy = IntStream.of(1).map(it -> it);
      assertInstanceOf(IllegalStateException.class, judge(collect.apply(lazy)).failure());
    }
    assertInstanceOf(ArithmeticException.class, judge(Map.of(failed(), "label")).failure());
  }

  @Test
  void aFailureCountsOnlyAfterAllOtherPartsHaveEnded() throws IOException {
    Process late = new ProcessBuilder("sleep", "0.1").start();
    var parts = List.of(new ProcessBuilder("false").start(), ending(it -> it.complete(late)));
    assertInstanceOf(CompletionException.class, judge(parts).failure());
    assertFalse(late.isAlive());
  }

  @Test
  void aFutureThatEndsWithoutItsTaskHasNoOutcome() {
    assertNull(judge(List.of(ending(it -> it.cancel(true)))));
    assertNull(judge(ending(it -> it.completeExceptionally(new TimeoutException()))));
    var failed = judge(ending(it -> it.completeExceptionally(new IOException())));
    assertInstanceOf(IOException.class, failed.failure().getCause());
  }

  @Test
  void aThreadMustHaveBeenStarted() {
    assertInstanceOf(IllegalStateException.class, judge(new Thread(() -> {})).failure());
  }

  @Test
  void dataIsASuccessAndStaysUnread() {
    Stream<String> source = Stream.of("paid");
    Stream<String> beside = Stream.of("paid").map(it -> it);
    var rows = List.of("paid").iterator();
    for (Object data :
        Arrays.asList(
            null,
            Path.of("a", "b"),
            new int[] {1},
            Thread.currentThread(),
            rows,
            source,
            Map.of("count", 1, "lines", beside),
            List.of(List.of(), beside))) {
      assertNull(judge(data).failure());
    }
    assertEquals("paid", rows.next());
    assertEquals(source.toList(), beside.toList());
    assertNull(judge(beside).failure());
  }

  @Test
  void theApplicationsCollectionIsNotLoadedAndCannotFailTheWork() {
    var loads = new AtomicInteger();
    var lazy =
        new AbstractList<Object>() {
          @Override
          public Object get(int index) {
            return size();
          }

          @Override
          public int size() {
            throw new IllegalStateException("no session for load " + loads.incrementAndGet());
          }
        };
    assertNull(judge(List.of(lazy)).failure());
    assertEquals(0, loads.get());
    assertNull(judge(Collections.unmodifiableList(lazy)).failure());
  }

  @Test
  void cyclesDepthAndSharedPartsDoNotHideAFailure() {
    List<Object> value = new ArrayList<>(List.of(failed()));
    value.add(value);
    for (int depth = 0; depth < 50_000; depth++) {
      value = List.of(value, value);
    }
    assertInstanceOf(ArithmeticException.class, judge(value).failure());
  }
}
