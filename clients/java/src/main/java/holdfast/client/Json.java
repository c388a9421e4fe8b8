package holdfast.client;

import static java.util.stream.Collectors.joining;

import java.math.BigDecimal;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** A JSON value. As in protobuf's mapping, what is absent reads as empty, 0 or false. */
record Json(Object value) {
  private static final int MAX_DEPTH = 32;

  /** Text that is not JSON gives an absent value. */
  static Json parse(String text) {
    try {
      return new Json(new Parser(text).document());
    } catch (IllegalArgumentException | IndexOutOfBoundsException notJson) {
      return new Json(null);
    }
  }

  /** Writes maps, lists, strings, numbers, booleans and null, and bytes as base64. */
  static String write(Object value) {
    if (value instanceof Map<?, ?> map) {
      return map.entrySet().stream()
          .map(it -> write(it.getKey()) + ":" + write(it.getValue()))
          .collect(joining(",", "{", "}"));
    } else if (value instanceof List<?> list) {
      return list.stream().map(Json::write).collect(joining(",", "[", "]"));
    } else if (value instanceof byte[] bytes) {
      return '"' + Base64.getEncoder().encodeToString(bytes) + '"';
    }
    return value instanceof String text ? quote(text) : String.valueOf(value);
  }

  Json get(String name) {
    return new Json(value instanceof Map<?, ?> map ? map.get(name) : null);
  }

  boolean has(String name) {
    return get(name).value != null;
  }

  List<Json> list(String name) {
    return get(name).value instanceof List<?> list
        ? list.stream().map(Json::new).toList()
        : List.of();
  }

  String text(String name) {
    return has(name) ? get(name).value.toString() : "";
  }

  boolean isSet(String name) {
    return Boolean.TRUE.equals(get(name).value);
  }

  byte[] bytes(String name) {
    return get(name).bytes();
  }

  byte[] bytes() {
    return Base64.getDecoder().decode(value == null ? "" : value.toString());
  }

  /** Bytes that are a key or a name. */
  String name(String name) {
    return Utf8.decodeKey(bytes(name));
  }

  /** It may be written as a string. */
  long integer(String name) {
    return has(name) ? new BigDecimal(text(name)).longValue() : 0;
  }

  double number(String name) {
    return has(name) ? Double.parseDouble(text(name)) : 0;
  }

  private static String quote(String text) {
    var json = new StringBuilder("\"");
    for (char c : text.toCharArray()) {
      // An escaped surrogate without its partner is refused, where UTF-8 would turn it into "?".
      if (c < ' ' || c == '"' || c == '\\' || Character.isSurrogate(c)) {
        json.append("\\u%04x".formatted((int) c));
      } else {
        json.append(c);
      }
    }
    return json.append('"').toString();
  }

  private static final class Parser {
    private final String text;
    private int at;

    Parser(String text) {
      this.text = text.strip();
    }

    Object document() {
      Object value = value(0);
      require(at == text.length());
      return value;
    }

    private Object value(int depth) {
      require(depth < MAX_DEPTH);
      if (skip('{')) {
        var map = new HashMap<String, Object>();
        while (!skip('}')) {
          require((map.isEmpty() || skip(',')) && skip('"'));
          String name = string();
          require(skip(':'));
          map.put(name, value(depth + 1));
        }
        return map;
      } else if (skip('[')) {
        var list = new ArrayList<>();
        while (!skip(']')) {
          require(list.isEmpty() || skip(','));
          list.add(value(depth + 1));
        }
        return list;
      }
      return skip('"') ? string() : word();
    }

    private Object word() {
      int start = at;
      while (at < text.length() && ",]} \t\r\n".indexOf(text.charAt(at)) < 0) {
        at++;
      }
      String word = text.substring(start, at);
      return switch (word) {
        case "null" -> null;
        case "true", "false" -> Boolean.valueOf(word);
        default -> new BigDecimal(word);
      };
    }

    private String string() {
      int start = at;
      while (text.charAt(at) != '"' && text.charAt(at) != '\\') {
        at++;
      }
      var string = new StringBuilder(at - start).append(text, start, at);
      for (char c = next(); c != '"'; c = next()) {
        string.append(c == '\\' ? escaped() : c);
      }
      return string.toString();
    }

    private char next() {
      at++;
      return text.charAt(at - 1);
    }

    private char escaped() {
      char kind = next();
      if (kind != 'u') {
        return "\"\\/\b\f\n\r\t".charAt("\"\\/bfnrt".indexOf(kind));
      }
      at += 4;
      return (char) Integer.parseInt(text, at - 4, at, 16);
    }

    private boolean skip(char wanted) {
      while (Character.isWhitespace(text.charAt(at))) {
        at++;
      }
      boolean isFound = text.charAt(at) == wanted;
      at += isFound ? 1 : 0;
      return isFound;
    }

    private static void require(boolean isWellFormed) {
      if (!isWellFormed) {
        throw new IllegalArgumentException("not JSON");
      }
    }
  }
}
