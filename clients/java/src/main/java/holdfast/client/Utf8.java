package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.client.HoldfastException.InvalidArgument;
import java.io.ByteArrayOutputStream;
import java.nio.ByteBuffer;
import java.nio.CharBuffer;
import java.nio.charset.CharacterCodingException;

/**
 * Converts between text and the cluster's bytes, and never changes either. A key that is not UTF-8
 * must not hide the others of a listing, so each wrong byte of it becomes a lone surrogate from
 * U+DC80 to U+DCFF, as in Python, and is turned back when the key is used.
 */
final class Utf8 {
  private static final int ESCAPE = 0xdc00;

  private Utf8() {}

  static byte[] encode(String text) {
    Settings.require(
        UTF_8.newEncoder().canEncode(text), "a key or value has half a surrogate pair");
    return text.getBytes(UTF_8);
  }

  static String decode(byte[] bytes, String what, String cure) {
    try {
      return UTF_8.newDecoder().decode(ByteBuffer.wrap(bytes)).toString();
    } catch (CharacterCodingException binary) {
      throw new InvalidArgument(what + " is not UTF-8, so use " + cure, binary);
    }
  }

  static byte[] requireKey(String what, String key) {
    Settings.require(!key.isEmpty(), what + " must not be empty");
    return encodeKey(key);
  }

  static byte[] encodeKey(String key) {
    var bytes = new ByteArrayOutputStream(key.length());
    int start = 0;
    for (int at = 0; at < key.length(); at++) {
      boolean isEscape = (key.charAt(at) & ~0x7f) == ESCAPE + 0x80;
      if (isEscape && (at == 0 || !Character.isHighSurrogate(key.charAt(at - 1)))) {
        bytes.writeBytes(encode(key.substring(start, at)));
        bytes.write(key.charAt(at) - ESCAPE);
        start = at + 1;
      }
    }
    bytes.writeBytes(encode(key.substring(start)));
    return bytes.toByteArray();
  }

  static String decodeKey(byte[] bytes) {
    var decoder = UTF_8.newDecoder();
    var unread = ByteBuffer.wrap(bytes);
    var key = CharBuffer.allocate(bytes.length);
    while (decoder.decode(unread, key, true).isError()) {
      key.put((char) (ESCAPE + Byte.toUnsignedInt(unread.get())));
    }
    return key.flip().toString();
  }
}
