// The building blocks that several views share.

import { h, submitted } from "./dom.js";
import { changed } from "./route.js";

/** @import { Child } from "./dom.js" */
/** @import { Route } from "./route.js" */

/** How long the search waits for further typing. */
const TYPING_PAUSE_MS = 200;

/** @typedef {"good" | "warn" | "bad" | "accent" | "neutral"} Tone */

/**
 * @template Row
 * @typedef {object} Column
 * @property {string} title
 * @property {string} [class] Its width and alignment; see table.css.
 * @property {(row: Row, index: number) => Child | Child[]} cell
 */

/**
 * On a narrow screen, each row becomes a card with the titles beside the values.
 * @template Row
 * @param {string} label
 * @param {(Column<Row> | false)[]} optionalColumns
 * @param {Row[]} rows
 * @param {(row: Row) => string} key
 */
export function table(label, optionalColumns, rows, key) {
  const columns = optionalColumns.filter((it) => it !== false);
  const titles = columns.map((it) => h("th", { scope: "col", class: it.class }, it.title));
  /** @type {(row: Row, index: number) => Child[]} */
  const cells = (row, index) =>
    columns.map((it) => h("td", { class: it.class, "data-title": it.title }, it.cell(row, index)));
  const body = rows.map((row, index) => h("tr", { key: key(row) }, cells(row, index)));
  const head = h("thead", {}, h("tr", {}, titles));
  return h("table", { "aria-label": label }, head, h("tbody", {}, body));
}

/**
 * @param {string} title
 * @param {Child} aside Shown at the other end of the title's line.
 * @param {...(Child | Child[])} content
 */
export function card(title, aside, ...content) {
  const header = h("header", {}, h("h2", {}, title), aside);
  return h("section.card", { key: title, "aria-label": title }, header, ...content);
}

/**
 * A row of large figures.
 * @param {{ title: string, value: Child, note?: Child | Child[], tone?: Tone | false }[]} all
 */
export function figures(all) {
  const each = all.map(({ title, value, note, tone }) => {
    const parts = [h("dd.figure", { class: tone }, value), note && h("dd.note", {}, note)];
    return h("div", { role: "group", "aria-label": title }, h("dt", {}, title), parts);
  });
  return h("dl.figures", {}, each);
}

/**
 * @param {Tone} tone
 * @param {string} text
 */
export function badge(tone, text) {
  return h("span.badge", { class: tone }, text);
}

/**
 * A bar that is filled to `share`, from 0 to 1. It only illustrates the text beside it.
 * @param {number} share
 * @param {Tone} tone
 */
export function meter(share, tone) {
  const style = { "--share": Math.min(1, Math.max(0, share)).toFixed(2) };
  return h("span.meter", { class: tone, style, "aria-hidden": "true" });
}

/** @param {...(Child | Child[])} content */
export function faint(...content) {
  return h("span.faint", {}, ...content);
}

/** Stands for a value that does not exist or is not known. */
export const NONE = h("span.none", {}, "–");

/**
 * Stands for content that does not exist.
 * @param {string} title
 * @param {...Child} advice
 */
export function empty(title, ...advice) {
  return h("div.empty", {}, h("strong", {}, title), h("p", {}, advice));
}

/**
 * Links that set one option of the route. The first choice is the default.
 * @param {string} label
 * @param {Route} route
 * @param {string} option
 * @param {[value: string, title: string][]} all
 */
export function choices(label, route, option, all) {
  const links = all.map(([value, title]) => {
    const isCurrent = (route.options[option] ?? "") === value;
    const href = changed(route, { [option]: value, after: "" });
    return h("a", { href, "aria-current": isCurrent && "true" }, title);
  });
  return h("nav.choices", { "aria-label": label }, links);
}

let typingTimer = 0;
addEventListener("hashchange", () => {
  if (!document.activeElement?.matches("#search")) clearTimeout(typingTimer);
});

/**
 * A field that sets one option of the route.
 * @param {string} label
 * @param {Route} route
 * @param {string} option
 */
export function search(label, route, option = "prefix") {
  const apply = (/** @type {string} */ text) => {
    clearTimeout(typingTimer);
    location.replace(changed(route, { prefix: "", [option]: text, after: "", beyond: "" }));
  };
  const input = h("input", {
    id: "search",
    name: option,
    type: "search",
    "aria-label": label,
    "aria-keyshortcuts": "/",
    placeholder: label,
    autocomplete: "off",
    autocapitalize: "off",
    spellcheck: "false",
    oninput: (/** @type {{ target: HTMLInputElement }} */ { target }) => {
      clearTimeout(typingTimer);
      typingTimer = setTimeout(apply, TYPING_PAUSE_MS, target.value);
    },
  });
  const onsubmit = submitted((field) => apply(field(option)));
  return h("form.search", { role: "search", onsubmit }, input, h("kbd", {}, "/"));
}

/**
 * Links to the first and the next page of a list.
 * @param {Route} route
 * @param {string | undefined} next
 * @param {string} summary
 */
export function pager(route, next, summary) {
  /** @type {(title: string, after: string) => Child} */
  const link = (title, after) => h("a.button", { href: changed(route, { after }) }, title);
  const links = [route.options.after && link("First page", ""), next && link("Next page", next)];
  return h("footer.pager", {}, faint(summary), links);
}
