package holdfast.client;

import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Makes names, labels, owners and reasons safe for terminals and logs. */
final class Text {
  /** These move the cursor, break the line, reorder it, or are half a surrogate pair. */
  private static final Pattern UNPRINTABLE =
      Pattern.compile("[\\p{Cc}\\p{Cs}\\u061C\\u200E\\u200F\\u2028-\\u202E\\u2066-\\u2069]");

  private Text() {}

  /** Replaces each unprintable character by its escape. A second pass changes nothing. */
  static String escaped(String text) {
    return UNPRINTABLE
        .matcher(text)
        .replaceAll(found -> Matcher.quoteReplacement(escape(found.group().charAt(0))));
  }

  /** No text can end its quotes early, and so pass for a further part of the message. */
  static String quoted(String text) {
    return '"' + text.replace("\\", "\\\\").replace("\"", "\\\"") + '"';
  }

  private static String escape(char character) {
    return switch (character) {
      case '\n' -> "\\n";
      case '\r' -> "\\r";
      case '\t' -> "\\t";
      default -> "\\u%04x".formatted((int) character);
    };
  }
}
