package holdfast.client;

import java.util.Arrays;

/** The value of a key. It is immutable, and equal to another one with the same bytes. */
public final class Bytes {
  private final byte[] content;

  /** It takes the array over. */
  @SuppressWarnings("PMD.ArrayIsStoredDirectly")
  Bytes(byte[] content) {
    this.content = content;
  }

  /** Returns a value with a copy of these bytes. */
  public static Bytes of(byte[] bytes) {
    return new Bytes(bytes.clone());
  }

  /** Returns this text in UTF-8. */
  public static Bytes of(String text) {
    return new Bytes(Utf8.encode(text));
  }

  /**
   * Returns it as text.
   *
   * @throws HoldfastException.InvalidArgument if it is not UTF-8
   */
  public String text() {
    return Utf8.decode(content, "the value", "toArray");
  }

  /** Returns a copy of its bytes. */
  public byte[] toArray() {
    return content.clone();
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof Bytes bytes && Arrays.equals(content, bytes.content);
  }

  @Override
  public int hashCode() {
    return Arrays.hashCode(content);
  }

  /** For people. Programs use {@link #text}. */
  @Override
  public String toString() {
    return Text.escaped(Utf8.decodeKey(content));
  }
}
