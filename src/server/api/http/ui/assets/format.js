// Numbers, sizes and times for people.

const numbers = new Intl.NumberFormat("en");

export const SECOND = 1000;
export const MINUTE = 60 * SECOND;
export const HOUR = 60 * MINUTE;
export const DAY = 24 * HOUR;

/** @param {number} number */
export function count(number) {
  return numbers.format(number);
}

/**
 * As in "1 waiter" and "2 waiters".
 * @param {number} number
 * @param {string} noun
 */
export function counted(number, noun) {
  return `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
}

/**
 * In the two largest units, as in "4 min 12 s".
 * @param {number} ms
 */
export function duration(ms) {
  /** @type {(large: number, largeName: string, small: number, smallName: string) => string} */
  const both = (large, largeName, small, smallName) => {
    const rest = Math.floor((ms % large) / small);
    return `${count(Math.floor(ms / large))} ${largeName}${rest ? ` ${rest} ${smallName}` : ""}`;
  };
  if (ms >= DAY) return both(DAY, "d", HOUR, "h");
  if (ms >= HOUR) return both(HOUR, "h", MINUTE, "min");
  if (ms >= MINUTE) return both(MINUTE, "min", SECOND, "s");
  return `${Math.max(0, Math.floor(ms / SECOND))} s`;
}

/**
 * Like `duration`, but finer for short times. For times that no longer run.
 * @param {number} ms
 */
export function exactDuration(ms) {
  if (ms >= MINUTE) return duration(ms);
  return ms >= SECOND ? `${(ms / SECOND).toFixed(1)} s` : `${ms} ms`;
}

/**
 * In UTC, like the commands and the log: "2030-01-31 03:12:00 UTC".
 * @param {number} unixMs
 */
export function moment(unixMs) {
  // The time in a job's record is from its client, and can be beyond the range of dates.
  const text = new Date(unixMs).toJSON() ?? "invalid time";
  return text.replace(/T(.*)\.\d+Z/, " $1 UTC");
}

/** @param {number} bytes */
export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  if (power === 0) return `${bytes} B`;
  return `${(bytes / 1024 ** power).toFixed(1)} ${"KMGT"[power - 1]}iB`;
}

/**
 * The id of a lease or member, as commands print it.
 * @param {string} decimal
 */
export function id(decimal) {
  return BigInt.asUintN(64, BigInt(decimal)).toString(16);
}
