package holdfast.client;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import holdfast.client.HoldfastException.InvalidArgument;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.TreeMap;
import org.junit.jupiter.api.Test;

/** Text, bytes, and the maps of snapshots. */
class ValuesTest {
  @Test
  void textIsNeverMadeOfOtherBytes() {
    byte[] binary = {'a', (byte) 0xff};
    assertThrows(InvalidArgument.class, Bytes.of(binary)::text);
    assertThrows(InvalidArgument.class, () -> Bytes.of("\udcff"));
    var leader = new Holdfast.Leader(Utf8.decodeKey(binary), 1, "owner");
    assertThrows(InvalidArgument.class, leader::value);
    assertArrayEquals(binary, leader.bytes());
    assertEquals("é😀", new Holdfast.Leader("é😀", 1, "owner").value());
  }

  @Test
  void anyKeyOfAListingCanBeUsedAgain() {
    var random = new Random(1);
    for (int round = 0; round < 10_000; round++) {
      byte[] key = new byte[random.nextInt(8)];
      random.nextBytes(key);
      assertArrayEquals(key, Utf8.encodeKey(Utf8.decodeKey(key)));
    }
    // The second half of this pair looks like an escape.
    assertArrayEquals(Utf8.encode("\ud83d\udc80"), Utf8.encodeKey("\ud83d\udc80"));
  }

  @Test
  void aTreeEqualsASortedMapAndItsEarlierCopiesStay() {
    var random = new Random(1);
    var model = new TreeMap<String, Bytes>();
    Tree tree = Tree.EMPTY;
    var states = new ArrayList<Map.Entry<Tree, List<?>>>();
    for (int round = 0; round < 2000; round++) {
      String key = "k" + random.nextInt(50);
      Bytes value = random.nextInt(3) == 0 ? null : Bytes.of("v" + round);
      model.compute(key, (it, before) -> value);
      tree = tree.with(key, value);
      assertEquals(model, tree);
      states.add(Map.entry(tree, List.copyOf(new TreeMap<>(model).entrySet())));
    }
    states.forEach(it -> assertEquals(it.getValue(), List.copyOf(it.getKey().entrySet())));
  }

  @Test
  void keysInOrderMakeNoDeepTree() {
    Tree tree = Tree.EMPTY;
    for (int number = 100_000; number < 150_000; number++) {
      tree = tree.with(String.valueOf(number), Bytes.of(""));
    }
    assertEquals(50_000, tree.size());
  }
}
