// Who occupies the cluster, as `holdfast usage` shows it to administrators.

import { h } from "./dom.js";
import { Feed } from "./feed.js";
import { count, counted, size } from "./format.js";
import { card, empty, faint, table } from "./parts.js";
import { readUsage } from "./read-usage.js";
import { address } from "./route.js";
import { line, words } from "./text.js";

/** @import { Usage } from "./read-usage.js" */
/** @import { Route } from "./route.js" */
/** @import { View } from "./shell.js" */

/** Longer than in other views, because each call visits all leases and keys. */
const INTERVAL_MS = 15_000;

/**
 * @param {Route} route Its name is the prefix.
 * @returns {View}
 */
export function usageView({ name }) {
  const feed = new Feed(async () => {
    const usage = await readUsage(name);
    const notes = usage.notes.map((it) => h("div.notice.warn", {}, words(it)));
    return name ? [prefixes(usage)] : [...notes, users(usage), prefixes(usage)];
  }, INTERVAL_MS);
  const back = h("a.back", { href: address("usage") }, "Usage");
  const heading = name
    ? h("div.heading", {}, back, h("h1.name", {}, line(name)))
    : h("h1", {}, "Usage");
  return { title: "Usage", feed, draw: () => [heading, ...(feed.data ?? [])] };
}

/** @param {Usage} usage */
function users({ users, omittedUsers }) {
  const rows = table(
    "Users",
    [
      { title: "User", class: "lead", cell: ({ name }) => (name ? words(name) : faint("No user")) },
      { title: "Connections", class: "small number", cell: (it) => count(it.connections) },
      { title: "Sessions", class: "small number", cell: (it) => count(it.sessions) },
      { title: "Queue entries", class: "small number", cell: (it) => count(it.places) },
      { title: "Leases", class: "small number", cell: (it) => count(it.leases) },
    ],
    users,
    (it) => `user ${it.name}`,
  );
  return card("Users", omittedUsers > 0 && faint(`and ${count(omittedUsers)} more`), rows);
}

/** @param {Usage} usage */
function prefixes({ groups, keys, sizeBytes }) {
  /** @param {Usage["groups"][number]} group */
  const name = ({ prefix, isFlat }) =>
    isFlat
      ? [line(prefix), faint("* (without a further slash)")]
      : h("a.name", { href: address("usage", prefix) }, line(prefix));
  const rows = table(
    "Largest prefixes",
    [
      { title: "Prefix", class: "lead prose", cell: name },
      { title: "Keys", class: "small number", cell: (it) => count(it.keys) },
      { title: "Size", class: "small number", cell: (it) => size(it.sizeBytes) },
    ],
    groups,
    (it) => `${it.isFlat} ${it.prefix}`,
  );
  const total = faint(`${size(sizeBytes)} in ${counted(keys, "key")}`);
  return card("Largest prefixes", total, keys > 0 ? rows : empty("There are no keys"));
}
