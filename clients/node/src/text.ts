// Converts between text and the base64 of the members' JSON, and makes text safe for terminals.

import { isUtf8 } from "node:buffer";

/** These move the cursor, break the line or reorder it. */
const UNPRINTABLE = /[\p{Cc}\p{Zl}\p{Zp}\p{Bidi_Control}]/gu;
const SHORT: Record<string, string> = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/** Replaces each unprintable character by an escape such as `\n`. A second pass changes nothing. */
export function escaped(text: string): string {
  const long = (it: string) => `\\u${it.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return text.replace(UNPRINTABLE, (it) => SHORT[it] ?? long(it));
}

/** What follows a name or an owner in a message. It is empty without a label. */
export function labelled(label: string): string {
  return label && ` (label ${JSON.stringify(label)})`;
}

const ESCAPE = 0xdc00;
const ESCAPED_BYTE = /([\udc80-\udcff])/u;
const MAX_CHARACTER_BYTES = 4;

/** Decodes a key. A byte that is not UTF-8 becomes a lone surrogate, so that keys stay distinct. */
export function decodeKey(base64 = ""): string {
  const bytes = Buffer.from(base64, "base64");
  if (isUtf8(bytes)) return bytes.toString();
  let text = "";
  for (let at = 0; at < bytes.length; ) {
    let length = 1;
    while (length <= MAX_CHARACTER_BYTES && !isUtf8(bytes.subarray(at, at + length))) length++;
    const isValid = length <= MAX_CHARACTER_BYTES;
    if (isValid) text += bytes.toString("utf8", at, at + length);
    else text += String.fromCharCode(ESCAPE + bytes.readUint8(at));
    at += isValid ? length : 1;
  }
  return text;
}

/** The bytes of a key or a name. It reverses `decodeKey`. */
export function bytesOfKey(key: string): Buffer {
  const parts = key.split(ESCAPED_BYTE);
  const encode = (part: string, index: number) =>
    index % 2 ? Buffer.of(part.charCodeAt(0) - ESCAPE) : Buffer.from(part);
  return parts.length === 1 ? Buffer.from(key) : Buffer.concat(parts.map(encode));
}

export function encodeKey(key: string): string {
  return bytesOfKey(key).toString("base64");
}

export function encodeValue(value: string | Uint8Array): string {
  if (typeof value === "string") return Buffer.from(value).toString("base64");
  return Buffer.from(value.buffer, value.byteOffset, value.byteLength).toString("base64");
}

export function decodeValue(base64 = ""): Buffer {
  return Buffer.from(base64, "base64");
}
