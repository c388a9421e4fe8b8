package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;

/** Checks and shows the label of a request. An empty one is none. */
final class Labels {
  private static final int MAX_BYTES = 256;

  private Labels() {}

  /** Null is none too, because a logging context returns that outside a request. */
  static String checked(String label) {
    if (label == null || label.isEmpty()) {
      return "";
    }
    Settings.require(UTF_8.newEncoder().canEncode(label), "a label has half a surrogate pair");
    Settings.require(
        label.getBytes(UTF_8).length <= MAX_BYTES,
        "a label must have at most " + MAX_BYTES + " bytes");
    return label;
  }

  /** What follows the name of a lock or an owner in a message. */
  static String suffix(String label) {
    return label.isEmpty() ? "" : " (label " + Text.quoted(label) + ")";
  }
}
