// The list of locks, semaphores and elections. The member sorts and counts them, and sends one page.

import { typed } from "./bytes.js";
import { h } from "./dom.js";
import { Feed } from "./feed.js";
import { count, counted, moment } from "./format.js";
import {
  badge,
  card,
  choices,
  empty,
  faint,
  figures,
  NONE,
  pager,
  search,
  table,
} from "./parts.js";
import { ending, kindBadge, labelOf, lease, running, waitsFor, who } from "./places.js";
import { readLocks, readRecent } from "./read-locks.js";
import { address, changed } from "./route.js";
import { line, words } from "./text.js";

/** @import { Context, View } from "./shell.js" */
/** @import { Lock } from "./read-locks.js" */
/** @import { Route } from "./route.js" */
/** @typedef {Awaited<ReturnType<typeof readLocks>>} Page */

/** A search costs the member many times as much as a plain list. */
const SEARCH_INTERVAL_MS = 5000;

/**
 * @param {Route} route
 * @param {Context} context
 * @returns {View}
 */
export function locksView(route, { rights }) {
  const { prefix = "", search: text = "", order, after, beyond } = route.options;
  const load = async () => {
    const sort = order === "name" ? "NAME" : "LONGEST_WAIT";
    const page = await readLocks(typed(prefix), typed(text), sort, after, beyond);
    const recent = await readRecent(typed(prefix || text));
    return { ...page, links: page.locks.map(link), recent };
  };
  const feed = new Feed(load, text ? SEARCH_INTERVAL_MS : undefined);
  const field = search("Search names, owners and labels", route, "search");
  const orders = choices("Order", route, "order", [
    ["", "Longest wait"],
    ["name", "Name"],
  ]);

  const list = () => {
    if (!feed.data) return undefined;
    const { locks, links, next, total, searchedUntil } = feed.data;
    const summary = `${count(locks.length)} of ${counted(total, "lock")}`;
    const content =
      locks.length > 0
        ? rows(feed.data, links, feed.elapsedMs)
        : nothing(route, rights.data?.user !== undefined);
    return [content, total > 0 && pager(route, next, summary), searchLimit(route, searchedUntil)];
  };
  const draw = () => [
    h("h1", {}, "Locks, semaphores and elections"),
    totals(feed.data),
    h("section.card", {}, h("header", {}, field, orders), list()),
    feed.data?.recent[0] && card("Recently used", undefined, recent(feed.data.recent)),
  ];
  return { title: "Locks", feed, draw };
}

/**
 * Says which locks a search has covered, unless that is all of them.
 * @param {Route} route
 * @param {string | undefined} until
 */
function searchLimit(route, until) {
  if (!until && !route.options.beyond) return undefined;
  /** @type {(title: string, beyond: string) => ReturnType<typeof h>} */
  const button = (title, beyond) =>
    h("a.button", { href: changed(route, { beyond, after: "" }) }, title);
  const end = until ? ["ends at ", line(atob(until))] : ["is the last part"];
  return h(
    "footer.pager",
    {},
    faint("A search examines 100,000 queue entries at a time. This one ", ...end, "."),
    route.options.beyond && button("Search from the start", ""),
    until && button("Search further", until),
  );
}

/** @param {Awaited<ReturnType<typeof readRecent>>} uses */
function recent(uses) {
  return table(
    "Recently used",
    [
      { title: "Name", class: "lead prose", cell: link },
      { title: "Last holder", class: "double", cell: who },
      { title: "Ended", class: "double", cell: (it) => moment(it.endedUnixMs) },
      { title: "How", class: "medium", cell: (it) => badge(ending(it).tone, ending(it).text) },
    ],
    uses,
    (it) => it.name,
  );
}

/** @param {Pick<Lock, "name">} lock */
function link({ name }) {
  return h("a.name", { href: address("locks", name) }, line(name));
}

/** @param {Page | undefined} page */
function totals(page) {
  return figures([
    { title: "In use", value: page ? count(page.total) : NONE },
    { title: "Holders", value: page ? count(page.holders) : NONE },
    { title: "With a queue", value: page ? count(page.contended) : NONE },
    { title: "Waiters", value: page ? count(page.waiters) : NONE },
  ]);
}

/**
 * @param {Page} page
 * @param {ReturnType<typeof link>[]} links
 * @param {number} elapsedMs
 */
function rows({ locks, matches }, links, elapsedMs) {
  return table(
    "Locks",
    [
      { title: "Name", class: "lead prose", cell: (_, index) => links[index] },
      { title: "Kind", class: "medium double", cell: (it) => [kindBadge(it), permits(it)] },
      { title: "Holder", class: "prose double", cell: holder },
      matches.some(Boolean) && {
        title: "Found",
        class: "prose double",
        cell: (_, index) => found(matches[index]),
      },
      {
        title: "Held for",
        class: "small number",
        cell: (it) => running(it.holders[0], "heldMs", elapsedMs),
      },
      {
        title: "Lease left",
        class: "medium",
        cell: ({ holders: [first] }) => (first ? lease(first, elapsedMs) : NONE),
      },
      {
        title: "Waiters",
        class: "tiny number",
        cell: (it) => (it.waiting > 0 ? count(it.waiting) : NONE),
      },
      {
        title: "Longest wait",
        class: "small number waiting",
        cell: (it) => running(it.waiters[0], "waitedMs", elapsedMs),
      },
    ],
    locks,
    (it) => it.name,
  );
}

/** @param {Page["matches"][number]} client */
function found(client) {
  if (!client) return NONE;
  const role = client.holds ? badge("good", "Holds") : badge("warn", "Waits");
  return [words(client.owner), role, labelOf(client)];
}

/** @param {Lock} lock */
function permits({ kind, heldWeight, limit }) {
  return kind === "Semaphore" && faint(` ${count(heldWeight)}/${count(limit)}`);
}

/** @param {Lock} lock */
function holder({ holders: [first], holding }) {
  if (!first) return badge("bad", "Blocked");
  return [
    words(first.owner),
    holding > 1 && faint(` and ${count(holding - 1)} more`),
    first.asked && badge("warn", "Asked"),
    labelOf(first),
    waitsFor(first),
  ];
}

/**
 * @param {Route} route
 * @param {boolean} isLoggedIn
 */
function nothing({ options }, isLoggedIn) {
  if (options.after) return empty("No further locks");
  const text = options.search || options.prefix;
  const title = text ? "No lock in use matches" : "No lock is in use";
  const rights = isLoggedIn && "Only the locks that your roles may read are listed. ";
  if (text) {
    const past = h("a", { href: address("locks", typed(text)) }, "a history and runs");
    return empty(title, rights, "A free lock can still have ", past, ".");
  }
  if (rights) return empty(title, rights);
  return empty(title, "Take one with ", h("code", {}, "holdfast lock NAME -- COMMAND"), ".");
}
