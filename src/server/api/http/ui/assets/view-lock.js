// One lock, semaphore or election: its holders, its queue, its runs, timeline and history.

import { covers, prefixSpan } from "./bytes.js";
import { h } from "./dom.js";
import { Feed } from "./feed.js";
import { count, counted, exactDuration, moment } from "./format.js";
import { badge, card, empty, faint, NONE, table } from "./parts.js";
import { byWhom, ending, kindBadge, lease, running, waitsFor, who } from "./places.js";
import { ONCE, readLock } from "./read-locks.js";
import { readRuns } from "./read-runs.js";
import { openRelease } from "./release.js";
import { address } from "./route.js";
import { runsCard } from "./runs.js";
import { line, plain, wholeName, words } from "./text.js";
import { timeline } from "./timeline.js";

/** @import { Child } from "./dom.js" */
/** @import { Column } from "./parts.js" */
/** @import { Client, Lock, PastPlace, Place } from "./read-locks.js" */
/** @import { Runs } from "./read-runs.js" */
/** @import { Route } from "./route.js" */
/** @import { Context, View } from "./shell.js" */

/** How many holders, and how many waiters, are listed. */
const MAX_ROWS = 100;

/** @type {Column<Client>} */
const ADDRESS = {
  title: "Address",
  class: "medium spare",
  cell: (it) => (it.address ? faint(words(it.address)) : NONE),
};
/** @type {Column<Client>} */
const WEIGHT = { title: "Weight", class: "tiny number", cell: (it) => count(it.weight) };

/**
 * @param {Route} route
 * @param {Context} context
 * @returns {View}
 */
export function lockView(route, { rights }) {
  const { name } = route;
  /** @type {Feed<Awaited<ReturnType<typeof readLock>> & { runs: Runs | undefined }>} */
  const feed = new Feed(async (known) => {
    const [state, runs] = await Promise.all([readLock(name), readRuns(name, known?.runs)]);
    return { ...state, runs };
  });
  const [title, whole, keys] = [line(name), wholeName(name), prefixSpan(`${name}/`)];
  const scale = { windowMs: 0 };

  const draw = () => {
    const heading = h(
      "div.heading",
      {},
      h("a.back", { href: address("locks") }, "Locks"),
      h("h1.name", {}, title),
      feed.data && kindBadge(feed.data.lock),
    );
    if (!feed.data) return [heading, whole];
    const { lock, past, runs } = feed.data;
    const mayRelease = covers(rights.data?.writable ?? [], keys);
    const actions = mayRelease && releaseButtons(lock, rights.data?.user);
    return [
      heading,
      whole,
      holders(lock, actions, rights.data !== undefined && !mayRelease, feed.elapsedMs),
      runs && runsCard(runs),
      timeline(route, lock, past, feed.elapsedMs, scale),
      lock.waiting > 0 && queue(lock, actions, feed.elapsedMs),
      history(lock, past),
    ];
  };
  return { title: plain(name), feed, draw };
}

/**
 * @param {Lock} lock
 * @param {string | undefined} user
 * @returns {Column<Place>}
 */
function releaseButtons(lock, user) {
  /** @param {Place} place */
  const cell = (place) => {
    const isHolder = lock.holders.includes(place);
    /** @type {(title: string, isForce: boolean) => Child} */
    const button = (title, isForce) => {
      const onclick = () => openRelease({ name: lock.name, place, isHolder, isForce, user });
      return h("button", { type: "button", class: isForce && "danger", onclick }, title);
    };
    return [isHolder && button("Ask to release", false), button("Force…", true)];
  };
  return { title: "Actions", class: "actions", cell };
}

/**
 * @param {Lock} lock
 * @returns {Column<Client>}
 */
function token({ kind }) {
  const title = kind === "Election" ? "Term" : "Token";
  return { title, class: "small number", cell: (it) => it.token };
}

/**
 * @param {Place} place
 * @returns {Child[]}
 */
function client(place) {
  const { value, asked } = place;
  const request = asked?.told ? "Asked to release" : "Asked to release (not delivered)";
  return [
    ...who(place),
    waitsFor(place),
    value !== "" && value !== ONCE && h("div.detail", {}, "Value: ", h("code", {}, line(value))),
    asked && h("div.detail.waiting", {}, byWhom(request, asked)),
  ];
}

/**
 * @param {Lock} lock
 * @param {Column<Place> | false} actions
 * @param {boolean} isReadOnly
 * @param {number} elapsedMs
 */
function holders(lock, actions, isReadOnly, elapsedMs) {
  const { kind, holding, waiting } = lock;
  const title = kind === "Election" ? "Leader" : lock.limit > 1 ? "Holders" : "Holder";
  if (holding === 0) {
    const advice = "The first key of its queue has lost its lease. Release that entry by force.";
    const content =
      waiting > 0 ? empty("This lock is blocked", advice) : empty("This lock is free");
    return card(title, undefined, content);
  }
  const notes = [
    kind === "Semaphore" && `${count(lock.heldWeight)} of ${counted(lock.limit, "permit")} taken`,
    holding > MAX_ROWS && `The first ${MAX_ROWS} of ${count(holding)}`,
    isReadOnly && "Your roles may not release this lock",
  ];
  const rows = table(
    title,
    [
      { title: "Owner", class: "lead prose", cell: client },
      ADDRESS,
      kind === "Semaphore" && WEIGHT,
      token(lock),
      { title: "Held for", class: "small number", cell: (it) => running(it, "heldMs", elapsedMs) },
      { title: "Lease left", class: "medium", cell: (it) => lease(it, elapsedMs) },
      actions,
    ],
    lock.holders.slice(0, MAX_ROWS),
    (it) => it.token,
  );
  return card(title, faint(notes.filter(Boolean).join(" · ")), rows);
}

/**
 * @param {Lock} lock
 * @param {Column<Place> | false} actions
 * @param {number} elapsedMs
 */
function queue(lock, actions, elapsedMs) {
  const waiters = lock.waiters.slice(0, MAX_ROWS);
  const areStandbys = waiters.every((it) => it.request === "KIND_ONCE");
  const part = waiters.length < lock.waiting ? `The first ${waiters.length} of ` : "";
  const rows = table(
    "Queue",
    [
      {
        title: "Owner",
        class: "lead prose",
        cell: (it, index) => [h("span.position", {}, count(index + 1)), ...client(it)],
      },
      ADDRESS,
      lock.kind === "Semaphore" && WEIGHT,
      token(lock),
      {
        title: "Waiting for",
        class: areStandbys ? "small number" : "small number waiting",
        cell: (it) => running(it, "waitedMs", elapsedMs),
      },
      { title: "Lease left", class: "medium", cell: (it) => lease(it, elapsedMs) },
      actions,
    ],
    waiters,
    (it) => it.token,
  );
  const noun = areStandbys ? "standby" : "waiter";
  return card("Queue", faint(part + counted(lock.waiting, noun)), rows);
}

/**
 * @param {Lock} lock
 * @param {PastPlace[]} past
 */
function history(lock, past) {
  if (past.length === 0) {
    const advice = "Holders and waiters appear here when they leave.";
    return card("History", undefined, empty("No history", advice));
  }
  const rows = table(
    "History",
    [
      { title: "Owner", class: "lead prose large", cell: who },
      { title: "How it ended", class: "prose", cell: howItEnded },
      token(lock),
      { title: "Waited", class: "small number", cell: (it) => exactDuration(it.waitedMs) },
      {
        title: "Held",
        class: "small number",
        cell: (it) => (it.wasGranted ? exactDuration(it.heldMs) : NONE),
      },
      { title: "Ended", class: "large number double", cell: (it) => moment(it.endedUnixMs) },
    ],
    past,
    (it) => it.token,
  );
  return card("History", faint("Newest first"), rows);
}

/** @param {PastPlace} place */
function howItEnded(place) {
  const { text, tone } = ending(place);
  const { by, user, address, reason } = place.ender;
  // The caller chose `by`. The member recorded the user and the address.
  const known = [user && `user ${user}`, address && `from ${address}`].filter(Boolean).join(" ");
  return [
    badge(tone, text),
    ...byWhom("", { by, reason: place.end === "EXPIRED" ? "" : reason }),
    known && faint(" (", words(known), ")"),
    place.asked && h("div.detail", {}, byWhom("Asked to release", place.asked)),
  ];
}
