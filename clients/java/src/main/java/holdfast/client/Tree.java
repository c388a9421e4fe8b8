package holdfast.client;

import java.util.AbstractMap;
import java.util.AbstractSet;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;

/**
 * An immutable map in the order of its keys. A changed copy shares all but about log n nodes, so a
 * change costs little however many keys a view has. It is a treap with random priorities.
 */
@SuppressWarnings("PMD.LooseCoupling") // A Map cannot make a changed copy.
final class Tree extends AbstractMap<String, Bytes> {
  static final Tree EMPTY = new Tree(null, 0);

  private record Node(String key, Bytes value, int priority, Node left, Node right) {
    Node with(Node newLeft, Node newRight) {
      return new Node(key, value, priority, newLeft, newRight);
    }
  }

  private final Node root;
  private final int count;

  private Tree(Node root, int count) {
    this.root = root;
    this.count = count;
  }

  /** Returns a copy with this value, or for null without the key. */
  Tree with(String key, Bytes value) {
    int others = containsKey(key) ? count - 1 : count;
    return value == null
        ? new Tree(without(root, key), others)
        : new Tree(inserted(root, key, value), others + 1);
  }

  /** Returns a copy after these events of a member. */
  Tree with(List<Json> events) {
    Tree changed = this;
    for (Json event : events) {
      changed = changed.with(event.get("kv").name("key"), valueOf(event));
    }
    return changed;
  }

  /** Null for a deletion. */
  static Bytes valueOf(Json event) {
    return "DELETE".equals(event.text("type")) ? null : new Bytes(event.get("kv").bytes("value"));
  }

  @Override
  public Bytes get(Object key) {
    Node node = key instanceof String ? root : null;
    while (node != null) {
      int order = ((String) key).compareTo(node.key);
      if (order == 0) {
        return node.value;
      }
      node = order < 0 ? node.left : node.right;
    }
    return null;
  }

  @Override
  public boolean containsKey(Object key) {
    return get(key) != null;
  }

  @Override
  public Set<Entry<String, Bytes>> entrySet() {
    return new AbstractSet<>() {
      @Override
      public int size() {
        return count;
      }

      @Override
      public Iterator<Entry<String, Bytes>> iterator() {
        return new InOrder(root);
      }
    };
  }

  private static Node inserted(Node node, String key, Bytes value) {
    if (node == null) {
      return new Node(key, value, ThreadLocalRandom.current().nextInt(), null, null);
    }
    int order = key.compareTo(node.key);
    if (order == 0) {
      return new Node(key, value, node.priority, node.left, node.right);
    } else if (order < 0) {
      Node left = inserted(node.left, key, value);
      return left.priority > node.priority
          ? left.with(left.left, node.with(left.right, node.right))
          : node.with(left, node.right);
    }
    Node right = inserted(node.right, key, value);
    return right.priority > node.priority
        ? right.with(node.with(node.left, right.left), right.right)
        : node.with(node.left, right);
  }

  private static Node without(Node node, String key) {
    if (node == null) {
      return null;
    }
    int order = key.compareTo(node.key);
    if (order == 0) {
      return joined(node.left, node.right);
    }
    return order < 0
        ? node.with(without(node.left, key), node.right)
        : node.with(node.left, without(node.right, key));
  }

  private static Node joined(Node low, Node high) {
    if (low == null || high == null) {
      return low == null ? high : low;
    }
    return low.priority > high.priority
        ? low.with(low.left, joined(low.right, high))
        : high.with(joined(low, high.left), high.right);
  }

  private static final class InOrder implements Iterator<Entry<String, Bytes>> {
    private final Deque<Node> path = new ArrayDeque<>();

    InOrder(Node root) {
      descend(root);
    }

    @Override
    public boolean hasNext() {
      return !path.isEmpty();
    }

    @Override
    public Entry<String, Bytes> next() {
      Node node = path.pop();
      descend(node.right);
      return Map.entry(node.key, node.value);
    }

    private void descend(Node from) {
      for (Node node = from; node != null; node = node.left) {
        path.push(node);
      }
    }
  }
}
