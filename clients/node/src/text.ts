// Makes names, owners and reasons safe for terminals and logs.

/** These move the cursor, break the line or reorder it. */
const UNPRINTABLE = /[\p{Cc}\p{Zl}\p{Zp}\p{Bidi_Control}]/gu;
const SHORT: Record<string, string> = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/** Replaces each unprintable character by an escape such as `\n`. A second pass changes nothing. */
export function escaped(text: string): string {
  const long = (it: string) => `\\u${it.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return text.replace(UNPRINTABLE, (it) => SHORT[it] ?? long(it));
}
