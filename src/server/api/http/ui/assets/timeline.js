// Draws who waited for a lock and who held it, with one lane for each owner.
//
//   worker-1   ────████████          ──────███|
//   worker-2       ────────█████✕
//              40 s ago              20 s     now

import { utf8 } from "./bytes.js";
import { h } from "./dom.js";
import { counted, DAY, duration, exactDuration, HOUR, MINUTE, SECOND } from "./format.js";
import { card, choices, empty, faint } from "./parts.js";
import { ending, wasLost } from "./places.js";
import { plain, words } from "./text.js";

/** @import { Client, Lock, PastPlace } from "./read-locks.js" */
/** @import { Route } from "./route.js" */

const MAX_LANES = 24;
/** How many present holders, and how many present waiters, are drawn. */
const MAX_PRESENT = 8;
/** The default window reaches back to the end of this many places. */
const RECENT_PLACES = 12;
/** The axis has this many steps, each as long as one of `STEPS_MS` or a number of days. */
const STEPS = 4;
const STEPS_MS = [
  ...[5, 10, 15, 30].map((it) => it * SECOND),
  ...[1, 2, 5, 15, 30].map((it) => it * MINUTE),
  ...[1, 3, 6, 12].map((it) => it * HOUR),
];

/**
 * The time of one place in the queue. Moments are in ms before now.
 * @typedef {object} Stay
 * @property {Client} client
 * @property {number} entered
 * @property {number} granted Equal to `ended` if it has not held the lock.
 * @property {number} ended
 * @property {boolean} hasHeld
 * @property {string} state
 * @property {boolean} isLost Whether it ended against the client's will.
 * @property {boolean} hasFailed Whether its job exited with an error.
 */

/**
 * @param {Route} route
 * @param {Lock} lock
 * @param {PastPlace[]} past
 * @param {number} elapsedMs
 * @param {{ windowMs: number }} scale The caller keeps it from one drawing to the next.
 */
export function timeline(route, lock, past, elapsedMs, scale) {
  const all = stays(lock, past, elapsedMs);
  if (all.length === 0) return undefined;
  const neededMs = chooseWindow(route.options.window, all, past);
  // The window shrinks only by much, so that it does not flip between two sizes.
  if (neededMs > scale.windowMs || neededMs * 3 < scale.windowMs) scale.windowMs = neededMs;
  const { windowMs } = scale;
  const visible = all.filter((it) => it.ended < windowMs);
  const { lanes, omitted } = arrange(visible);
  const undrawn = [lock.holding, lock.waiting].map((it) => Math.max(0, it - MAX_PRESENT));
  const missing = undrawn.reduce((sum, it) => sum + it, omitted);
  const windows = choices("Time shown", route, "window", [
    ["", "Recent"],
    ["minute", "1 min"],
    ["hour", "1 h"],
    ["all", "All"],
  ]);
  if (lanes.length === 0) return card("Timeline", windows, empty("No holder in this time"));

  const rows = lanes.map(({ owner, key, stays }) => {
    const bars = stays.flatMap((it) => drawStay(it, windowMs));
    return h(
      "div.lane",
      { key },
      h("div.owner", {}, words(distinct(owner, lanes))),
      h("div.track", {}, bars),
    );
  });
  const ticks = Array.from({ length: STEPS }, (_, step) =>
    h("span", {}, `−${duration(windowMs - (step * windowMs) / STEPS)}`),
  );
  const axis = h("div.lane.axis", {}, h("div"), h("div", {}, ticks, h("span.now", {}, "now")));
  const description = `Holders and waiters of the last ${duration(windowMs)}, as in the tables`;
  const legend = h(
    "footer.legend",
    {},
    h("span", {}, h("i.hold"), "Holding"),
    h("span", {}, h("i.wait"), "Waiting"),
    h("span", {}, h("i.lost"), "Lost"),
    h("span", {}, h("i.failed"), "Job failed"),
    missing > 0 && faint(`Not drawn: ${counted(missing, "request")}`),
  );
  const chart = h("div.timeline", { role: "img", "aria-label": description }, rows, axis);
  return card("Timeline", windows, chart, legend);
}

/**
 * The present places, then the past ones, newest first.
 * @param {Lock} lock
 * @param {PastPlace[]} past
 * @param {number} elapsedMs
 * @returns {Stay[]}
 */
function stays(lock, past, elapsedMs) {
  const ended = new Set(past.map((it) => it.token));
  /** @param {Lock["holders"]} places */
  const present = (places) => places.slice(0, MAX_PRESENT).filter((it) => !ended.has(it.token));
  const open = { ended: 0, isLost: false, hasFailed: false };
  return [
    ...present(lock.holders).map((client) => {
      const granted = client.heldMs + elapsedMs;
      const entered = granted + client.waitedMs;
      if (client.missingName !== undefined) {
        const waiter = { ...client, waitedMs: client.waitedMs + client.heldMs };
        return { ...open, client: waiter, entered, granted: 0, hasHeld: false, state: "Waiting" };
      }
      return { ...open, client, entered, granted, hasHeld: true, state: "Holding" };
    }),
    ...present(lock.waiters).map((client) => {
      const entered = client.waitedMs + elapsedMs;
      return { ...open, client, entered, granted: 0, hasHeld: false, state: "Waiting" };
    }),
    ...past.map((client) => {
      const { text } = ending(client);
      const ended = client.endedAgoMs + elapsedMs;
      const granted = ended + client.heldMs;
      const moments = { entered: granted + client.waitedMs, granted, ended };
      return {
        ...moments,
        client,
        hasHeld: client.wasGranted,
        state: text,
        isLost: wasLost(client),
        hasFailed: Boolean(client.exitCode),
      };
    }),
  ];
}

/**
 * How far the timeline reaches back, in ms.
 * @param {string | undefined} choice
 * @param {Stay[]} all
 * @param {PastPlace[]} past
 */
function chooseWindow(choice, all, past) {
  if (choice === "minute") return MINUTE;
  if (choice === "hour") return HOUR;
  const recent = choice === "all" ? undefined : past[RECENT_PLACES];
  const stepMs = (recent?.endedAgoMs ?? Math.max(...all.map((it) => it.entered))) / STEPS;
  return STEPS * (STEPS_MS.find((it) => it >= stepMs) ?? Math.ceil(stepMs / DAY) * DAY);
}

/**
 * Gives each owner a lane, and more for stays that overlap. Later stays find none beyond the limit.
 * @param {Stay[]} stays
 */
function arrange(stays) {
  /** @type {{ owner: string, key: string, stays: Stay[] }[]} */
  const lanes = [];
  let omitted = 0;
  for (const stay of stays) {
    const { owner } = stay.client;
    const own = lanes.filter((it) => it.owner === owner);
    const lane = own.find((it) => !it.stays.some((other) => overlap(stay, other)));
    if (lane) lane.stays.push(stay);
    else if (lanes.length === MAX_LANES) omitted += 1;
    else lanes.push({ owner, key: `${owner} ${own.length}`, stays: [stay] });
  }
  lanes.sort((a, b) => a.key.localeCompare(b.key, "en", { numeric: true }));
  return { lanes, omitted };
}

/**
 * Present and past places are read at different times, so their tokens give the order, and an
 * overlap of less than a second may be none.
 * @param {Stay} one
 * @param {Stay} other
 */
function overlap(one, other) {
  const isFirst = BigInt(one.client.token) < BigInt(other.client.token);
  const [earlier, later] = isFirst ? [one, other] : [other, one];
  return earlier.ended === 0 || later.entered - earlier.ended > SECOND;
}

/**
 * @param {Stay} stay
 * @param {number} windowMs
 */
function drawStay(stay, windowMs) {
  const { client, entered, granted, ended, hasHeld, state, isLost, hasFailed } = stay;
  const title = [
    `${plain(utf8(client.owner))}, token ${client.token}`,
    client.label && plain(utf8(client.label)),
    `Waited ${exactDuration(client.waitedMs)}`,
    hasHeld && `Held ${exactDuration(client.heldMs)}`,
    state,
  ];
  /** @type {(kind: string, from: number, to: number) => import("./dom.js").Tag} */
  const bar = (kind, from, to) => {
    const percent = (/** @type {number} */ ms) => `${((100 * ms) / windowMs).toFixed(2)}%`;
    const style = { "--end": percent(to), "--length": percent(Math.min(from, windowMs) - to) };
    const key = `${kind} ${client.token}`;
    return h("i", { key, class: kind, style, title: title.filter(Boolean).join("\n") });
  };
  return [
    entered > granted && granted < windowMs && bar("wait", entered, granted),
    hasHeld && bar(ended === 0 ? "hold present" : "hold", granted, ended),
    isLost && bar("lost", ended, ended),
    hasFailed && !isLost && bar("failed", ended, ended),
  ];
}

/**
 * Shortens a long beginning that other owners share, as the Pods of a Deployment do, because a lane
 * cuts its title at the end.
 * @param {string} owner
 * @param {{ owner: string }[]} lanes
 */
function distinct(owner, lanes) {
  const [letters, kept, longest] = [[...owner], 4, 12];
  const shared = lanes.map((other) => {
    const theirs = [...other.owner];
    return letters.findIndex((letter, at) => letter !== theirs[at]);
  });
  const length = Math.min(...shared.filter((it) => it > longest));
  if (length === Infinity) return owner;
  return `${letters.slice(0, kept).join("")}…${letters.slice(length - 1).join("")}`;
}
