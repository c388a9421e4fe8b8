// Names, keys and values, which are arbitrary bytes, and ranges of keys.

/**
 * A string with one character for each byte, as from `atob`. `<` compares them as the store does.
 * @typedef {string} Bytes
 */
/**
 * The keys from `start` up to, but without, `end`. Without `end`, all keys from `start`.
 * @typedef {{ start: Bytes, end: Bytes | undefined }} Span
 */

/**
 * @param {string} text
 * @returns {Bytes}
 */
export function utf8(text) {
  return Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
}

/**
 * The bytes that a person means by `text`: its UTF-8, in which `\xff` stands for one byte.
 * @param {string} text
 */
export function typed(text) {
  return utf8(text).replace(/\\x([0-9a-f]{2})/gi, fromHex);
}

/**
 * @param {string} _match
 * @param {string} digits
 */
function fromHex(_match, digits) {
  return String.fromCharCode(Number.parseInt(digits, 16));
}

/** @param {Bytes} byte */
export function hex(byte) {
  return byte.charCodeAt(0).toString(16).padStart(2, "0");
}

/** @param {Bytes} bytes */
export function toUrl(bytes) {
  return bytes.replace(/[^\w./:~-]/g, (byte) => `%${hex(byte)}`);
}

/**
 * Unlike `decodeURIComponent`, this accepts any bytes.
 * @param {string} text
 */
export function fromUrl(text) {
  return utf8(text).replace(/%([0-9a-f]{2})/gi, fromHex);
}

/**
 * The keys that begin with `prefix`.
 * @param {Bytes} prefix
 * @returns {Span}
 */
export function prefixSpan(prefix) {
  let last = prefix.length - 1;
  while (prefix[last] === "\xff") last -= 1;
  if (last < 0) return { start: prefix || "\0", end: undefined };
  const end = prefix.slice(0, last) + String.fromCharCode(prefix.charCodeAt(last) + 1);
  return { start: prefix, end };
}

/**
 * The keys that are in both spans, if there are any.
 * @param {Span} one
 * @param {Span} other
 * @returns {Span | undefined}
 */
export function intersect(one, other) {
  const start = one.start > other.start ? one.start : other.start;
  const [end] = [one.end, other.end].sort();
  return end === undefined || start < end ? { start, end } : undefined;
}

/**
 * Whether all keys of `span` are in one of `spans`.
 * @param {Span[]} spans
 * @param {Span} span
 */
export function covers(spans, span) {
  const common = spans.map((it) => intersect(it, span));
  return common.some((it) => it?.start === span.start && it.end === span.end);
}
