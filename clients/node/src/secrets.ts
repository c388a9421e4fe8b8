// Keeps a key, password or token that was given in the wrong option out of errors and logs.
//
// A password cannot be recognized, so a value is shown only if it evidently is what its option takes.

import { existsSync } from "node:fs";

const KNOWN_SECRETS = [
  /-----BEGIN/,
  // PEM or DER in base64.
  /(?<![A-Za-z0-9+/])(?=[A-Za-z0-9+/]{60})(LS0t|M[IHCE])/,
  // A JSON Web Token.
  /\beyJ[\w-]+\.[\w-]+\./,
  // A login in a URL.
  /:\/\/.*@/,
];
const PATH_START = /^((\.{1,2}|~)?\/|\\|[A-Za-z]:[\\/])/;
const PATH_END = /\.(pem|crt|cer|key|txt|ya?ml|json|conf|env|db)$/;

export function hasKnownSecret(text: string): boolean {
  return KNOWN_SECRETS.some((it) => it.test(text));
}

/** Whether `text` is evidently the path of a file, and not its content. */
export function isPath(text: string): boolean {
  if (/[\r\n]/.test(text) || hasKnownSecret(text)) return existsSync(text);
  if (PATH_START.test(text) || PATH_END.test(text)) return true;
  const folder = text.slice(0, text.lastIndexOf("/") + 1);
  return existsSync(folder || text);
}

/** Describes a value that should have been a number. Variables give numbers as strings. */
export function describeNumber(value: unknown): string {
  if (typeof value === "number") return String(value);
  const isDigits = typeof value === "string" && /^-?\d{1,10}$/.test(value);
  return isDigits ? `the string "${value}"` : `a value of the type ${typeof value}`;
}
