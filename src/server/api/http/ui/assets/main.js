// Starts the page: opens the view that the address names, and draws it whenever something changes.
//
//   route.js -> view-*.js -> feed.js -> read-*.js -> api.js -> the member
//                  |
//               shell.js -> dom.js -> the document

import { draw, redraw } from "./dom.js";
import { Feed, setPaused } from "./feed.js";
import { onKey } from "./keyboard.js";
import { readOverview, readPages, readRights } from "./read-cluster.js";
import { address, currentRoute } from "./route.js";
import { shell } from "./shell.js";
import { clusterView } from "./view-cluster.js";
import { jobsView } from "./view-jobs.js";
import { keysView, keyView } from "./view-keys.js";
import { lockView } from "./view-lock.js";
import { locksView } from "./view-locks.js";
import { usageView } from "./view-usage.js";

/** @import { Route } from "./route.js" */

/** How often running times and leases are drawn. */
const TICK_MS = 500;

const page = /** @type {HTMLElement} */ (document.getElementById("page"));
const context = {
  overview: new Feed(readOverview, 2000),
  rights: new Feed(readRights, 5000),
  pages: new Feed(readPages, 10_000),
};
let route = currentRoute();
let view = open(route);

/** @param {Route} route */
function open(route) {
  if (route.view === "cluster") return clusterView(route, context);
  if (route.view === "jobs") return jobsView(route);
  if (route.view === "usage") return usageView(route);
  if (route.view === "keys") return route.name ? keyView(route) : keysView(route, context);
  return route.name ? lockView(route, context) : locksView(route, context);
}

function drawPage() {
  document.title = `${view.title} · Holdfast`;
  draw(page, shell(route.view, view, context));
  // The field follows the address, except while the user types in it.
  const search = /** @type {HTMLInputElement | null} */ (document.getElementById("search"));
  const { search: text, prefix } = route.options;
  if (search && search !== document.activeElement) search.value = text ?? prefix ?? "";
}

function navigate() {
  const [before, old] = [route, view];
  if (old.feed !== context.overview) old.feed.stop();
  route = currentRoute();
  view = open(route);
  const isSameSubject = route.view === before.view && route.name === before.name;
  if (isSameSubject && route.options.after === before.options.after) {
    // Only the search, the order or the window differs. Old rows are calmer than none for a moment.
    if (!old.feed.isStale) view.feed.data = old.feed.data;
  } else {
    scrollTo(0, 0);
    page.querySelector("main")?.focus({ preventScroll: true });
  }
  setPaused(false);
}

/** Goes to the list of locks at once, so that its field receives the very next key. */
function openSearch() {
  history.pushState(null, "", address("locks"));
  navigate();
  drawPage();
}

addEventListener("hashchange", navigate);
addEventListener("redraw", drawPage);
document.addEventListener("visibilitychange", redraw);
addEventListener("keydown", (event) => onKey(event, openSearch));
setInterval(() => document.hidden || drawPage(), TICK_MS);
drawPage();
