// What surrounds every view: the navigation, the user, and whether the data are fresh.

import { Code, login, logOut } from "./api.js";
import { h } from "./dom.js";
import { isPaused, setPaused } from "./feed.js";
import { counted, duration } from "./format.js";
import { badge } from "./parts.js";
import { address } from "./route.js";
import { words } from "./text.js";
import { loginForm } from "./view-login.js";

/** @import { Child } from "./dom.js" */
/** @import { Feed } from "./feed.js" */
/** @import { Overview, Pages, Rights } from "./read-cluster.js" */

/**
 * The feeds that outlast a view.
 * @typedef {{ overview: Feed<Overview>, pages: Feed<Pages>, rights: Feed<Rights> }} Context
 */
/**
 * @typedef {object} View
 * @property {string} title
 * @property {Pick<Feed<unknown>, "data" | "error" | "ageMs" | "isStale" | "stop">} feed
 * @property {() => Child[]} draw
 */

/**
 * @param {string} section The current entry of the navigation.
 * @param {View} view
 * @param {Context} context
 */
export function shell(section, view, context) {
  const { feed } = view;
  // Like `holdfast status`, the overview needs no login.
  const isLocked = login.isNeeded && feed !== context.overview;
  const main = h(
    "main",
    { tabindex: -1, class: !isLocked && feed.isStale && "stale" },
    isLocked ? loginForm() : view.draw(),
    !isLocked && feed.data === undefined && !feed.isStale && pending(feed),
  );
  return [
    h(
      "header.top",
      {},
      h("a.brand", { href: "#/" }, h("img", { src: "icon.svg", alt: "" }), "Holdfast"),
      navigation(section, context.overview),
      h("div.tools", {}, !isLocked && freshness(feed), account(context.rights.data, isLocked)),
    ),
    h("div.outage", {}, !isLocked && feed.isStale && outage(feed, context)),
    main,
  ];
}

/**
 * @param {string} section
 * @param {Feed<Overview>} overview
 */
function navigation(section, { data, isStale }) {
  /** @type {(view: string, ...content: Child[]) => Child} */
  const link = (view, ...content) =>
    h("a", { href: address(view), "aria-current": view === section && "page" }, content);
  const problems = isStale ? 0 : (data?.problems.length ?? 0);
  const warning = data?.hasQuorum
    ? badge("warn", counted(problems, "problem"))
    : badge("bad", "No quorum");
  return h(
    "nav",
    { "aria-label": "Views" },
    link("locks", "Locks"),
    link("jobs", "Jobs"),
    link("keys", "Keys"),
    link("usage", "Usage"),
    link("cluster", "Cluster", problems > 0 && warning),
  );
}

/** @param {View["feed"]} feed */
function freshness({ data, isStale }) {
  let [text, tone] = data === undefined ? ["No data", "neutral"] : ["Live", "good"];
  if (isStale) [text, tone] = ["Stale", "warn"];
  if (isPaused()) [text, tone] = ["Paused", "warn"];
  const onclick = () => setPaused(!isPaused());
  return [
    h("span.freshness", { class: tone, "aria-live": "polite" }, text),
    h("button", { type: "button", onclick }, isPaused() ? "Resume" : "Pause"),
  ];
}

/**
 * @param {Rights | undefined} rights
 * @param {boolean} showsForm
 */
function account(rights, showsForm) {
  if (login.isNeeded) return !showsForm && h("a.button", { href: address("locks") }, "Log in");
  return [
    rights && !rights.user && badge("warn", "Authentication is off"),
    rights?.user && h("span.user", {}, words(rights.user)),
    login.hasToken && h("button", { type: "button", onclick: logOut }, "Log out"),
  ];
}

/**
 * Stands for a view that has no data.
 * @param {View["feed"]} feed
 */
function pending({ error }) {
  if (!error) return h("p.loading", {}, "Loading…");
  const text = error.code === Code.denied ? "Your roles may not read this." : error.message;
  return h("p.notice.bad", { role: "alert" }, words(text));
}

/**
 * Says why the data are stale. The page may call only its own member, so it links to the others.
 * @param {View["feed"]} feed
 * @param {Context} context
 */
function outage({ data, error, ageMs }, { overview, pages }) {
  const hasNoLeader = !overview.isStale && overview.data?.hasQuorum === false;
  const cause =
    hasNoLeader && error?.code !== Code.noAnswer
      ? "This member has no leader."
      : (error?.message ?? "This member is slow to respond.");
  const links = (pages.data ?? [])
    .filter((it) => !it.isThis)
    .map(({ origin, name }) =>
      h("a.button", { href: `${origin}/ui/${location.hash}` }, words(name)),
    );
  return h(
    "div.notice.warn",
    {},
    h(
      "p",
      {},
      h("strong", { role: "alert" }, words(cause)),
      data === undefined ? " " : ` This data is ${duration(ageMs)} old. `,
      "The page keeps trying.",
    ),
    links.length > 0 && h("nav", { "aria-label": "Other members" }, "Open on", links),
  );
}
