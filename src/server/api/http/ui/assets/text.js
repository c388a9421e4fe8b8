// Shows users' bytes as text that cannot hide, reorder or imitate anything around it.
//
// Text in any script stays as it is. Bytes that are not UTF-8, and control, bidirectional and
// invisible characters, become marked escapes such as `\x0a`, which the search also accepts.

import { hex, utf8 } from "./bytes.js";
import { h } from "./dom.js";

/** @import { Bytes } from "./bytes.js" */

/** How much of a name is shown in a line. */
const MAX_LINE_BYTES = 160;
/** How much of a name or value is shown in a block. */
export const MAX_BLOCK_BYTES = 128 * 1024;
/** Beyond this many pieces, escapes are not marked: each mark is an element. */
const MAX_MARKED_PIECES = 400;

/** One byte, with the bytes that continue it in UTF-8. */
const SEQUENCE = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|./gs;
const UNPRINTABLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\ufffd]/u;
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

/**
 * Splits `bytes` into runs of printable text and runs of escapes.
 * @param {Bytes} bytes
 * @param {string} allowed The control characters that stay as they are.
 */
function pieces(bytes, allowed = "") {
  if (/^[ -~]*$/.test(bytes)) return [{ text: bytes, isEscape: false }];
  /** @type {{ text: string, isEscape: boolean }[]} */
  const all = [];
  for (const [sequence] of bytes.matchAll(SEQUENCE)) {
    const character =
      sequence < "\x80"
        ? sequence
        : decoder.decode(Uint8Array.from(sequence, (byte) => byte.charCodeAt(0)));
    const isEscape = UNPRINTABLE.test(character) && !allowed.includes(character);
    const text = isEscape ? sequence.replace(/./gs, (byte) => `\\x${hex(byte)}`) : character;
    const last = all.at(-1);
    if (last?.isEscape === isEscape) last.text += text;
    else all.push({ text, isEscape });
  }
  return all;
}

/**
 * Replaces the middle of long bytes by an ellipsis. Names often differ only at their end.
 * @param {Bytes} bytes
 * @param {number} maxBytes
 */
function shortened(bytes, maxBytes) {
  if (bytes.length <= maxBytes) return bytes;
  const head = bytes.slice(0, (maxBytes * 3) / 4).replace(/[\xc2-\xf4][\x80-\xbf]{0,3}$/, "");
  const tail = bytes.slice(-maxBytes / 4).replace(/^[\x80-\xbf]{1,3}/, "");
  return head + utf8("…") + tail;
}

/**
 * @param {Bytes} bytes
 * @param {string} [allowed]
 */
function marked(bytes, allowed) {
  const all = pieces(bytes, allowed);
  if (all.length > MAX_MARKED_PIECES) return [all.map((it) => it.text).join("")];
  return all.map(({ text, isEscape }) => (isEscape ? h("span.escape", {}, text) : text));
}

/**
 * For titles and tooltips, which take no elements.
 * @param {Bytes} bytes
 */
export function plain(bytes) {
  return pieces(shortened(bytes, MAX_LINE_BYTES))
    .map((it) => it.text)
    .join("");
}

/**
 * A name, key or value within a line.
 * @param {Bytes} bytes
 */
export function line(bytes) {
  return h("bdi", { dir: "ltr" }, marked(shortened(bytes, MAX_LINE_BYTES)));
}

/**
 * An owner, a reason or an error within a line.
 * @param {string} text
 */
export function words(text) {
  return h("bdi", { dir: "ltr" }, marked(shortened(utf8(text), 4 * MAX_LINE_BYTES)));
}

/**
 * A whole name or value, with its line breaks.
 * @param {string} label
 * @param {Bytes} bytes
 */
export function block(label, bytes) {
  const text = marked(shortened(bytes, MAX_BLOCK_BYTES), "\n\t");
  return h("pre.block", { role: "group", "aria-label": label, tabindex: 0 }, text);
}

/**
 * The whole of a name that `line` shortens, folded away.
 * @param {Bytes} name
 */
export function wholeName(name) {
  if (name.length <= MAX_LINE_BYTES) return undefined;
  return h("details", {}, h("summary", {}, "Whole name"), block("Whole name", name));
}
