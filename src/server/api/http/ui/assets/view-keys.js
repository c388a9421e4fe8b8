// The keys under a prefix, and one key with its value. Both only read.

import { fromUrl, toUrl, typed } from "./bytes.js";
import { h } from "./dom.js";
import { Feed } from "./feed.js";
import { counted, id, size } from "./format.js";
import { card, empty, faint, figures, NONE, pager, search, table } from "./parts.js";
import { readKey, readKeys } from "./read-keys.js";
import { address } from "./route.js";
import { block, line, MAX_BLOCK_BYTES, plain, wholeName } from "./text.js";

/** @import { Child } from "./dom.js" */
/** @import { Key } from "./read-keys.js" */
/** @import { Route } from "./route.js" */
/** @import { Context, View } from "./shell.js" */

/**
 * @param {Route} route
 * @param {Context} context
 * @returns {View}
 */
export function keysView(route, { rights }) {
  const { prefix = "", after } = route.options;
  /** @type {Feed<{ keys: Key[], content: Child[] }>} */
  const feed = new Feed(async (previous) => {
    const page = await readKeys(typed(prefix), after && fromUrl(after), previous?.keys ?? []);
    const { keys, next } = page;
    const advice = rights.data?.user && "Only the keys that your roles may read are listed.";
    const nothing = prefix ? "No key begins with this prefix" : "There are no keys";
    const content = [
      keys.length > 0 ? rows(keys) : empty(after ? "No further keys" : nothing, advice),
      (keys.length > 0 || after) && pager(route, next && toUrl(next), counted(keys.length, "key")),
    ];
    return { keys, content };
  });
  const header = h("header", {}, search("Search by prefix", route), faint("Read-only"));
  const draw = () => [h("h1", {}, "Keys"), h("section.card", {}, header, feed.data?.content)];
  return { title: "Keys", feed, draw };
}

/** @param {Key[]} keys */
function rows(keys) {
  /** @param {Key} key */
  const link = ({ name }) => h("a.name", { href: address("keys", name) }, line(name));
  return table(
    "Keys",
    [
      { title: "Key", class: "lead prose", cell: link },
      {
        title: "Value",
        class: "whole",
        cell: ({ value }) =>
          value ? h("code", {}, line(value.replace(/\r?\n[ \t]*/g, " "))) : NONE,
      },
      {
        title: "Size",
        class: "small number",
        cell: ({ value }) => (value === undefined ? NONE : size(value.length)),
      },
      { title: "Version", class: "tiny number", cell: (it) => it.version },
      { title: "Revision", class: "small number", cell: (it) => it.modified },
      {
        title: "Lease",
        class: "medium spare",
        cell: ({ lease }) => (lease ? h("code.faint", {}, id(lease)) : NONE),
      },
    ],
    keys,
    (it) => it.name,
  );
}

/**
 * @param {Route} route
 * @returns {View}
 */
export function keyView({ name }) {
  /** @type {Feed<{ key: Key | undefined, content: Child[] }>} */
  const feed = new Feed(async (previous) => {
    const key = await readKey(name, previous?.key);
    return previous && key === previous.key ? previous : { key, content: details(key) };
  });
  const back = h("a.back", { href: address("keys") }, "Keys");
  const heading = [h("div.heading", {}, back, h("h1.name", {}, line(name))), wholeName(name)];
  return { title: plain(name), feed, draw: () => [...heading, ...(feed.data?.content ?? [])] };
}

/** @param {Key | undefined} key */
function details(key) {
  if (key?.value === undefined) return [h("section.card", {}, empty("This key does not exist"))];
  const { value, lease } = key;
  const cut = value.length > MAX_BLOCK_BYTES ? ", shown without its middle" : "";
  return [
    figures([
      { title: "Version", value: key.version },
      { title: "Created at revision", value: key.created },
      { title: "Modified at revision", value: key.modified },
      { title: "Lease", value: lease ? h("code", {}, id(lease)) : "None" },
    ]),
    card(
      "Value",
      faint(size(value.length) + cut),
      value ? block("Content", value) : empty("The value is empty"),
    ),
  ];
}
