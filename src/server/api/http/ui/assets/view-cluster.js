// The cluster at a glance, as `holdfast status` shows it.

import { h } from "./dom.js";
import { count, counted, duration, id, size } from "./format.js";
import { badge, card, faint, figures, meter, NONE, table } from "./parts.js";
import { words } from "./text.js";

/** @import { Member, Overview, Pages } from "./read-cluster.js" */
/** @import { Route } from "./route.js" */
/** @import { Context, View } from "./shell.js" */

/**
 * @param {Route} _route
 * @param {Context} context
 * @returns {View}
 */
export function clusterView(_route, { overview, pages }) {
  const draw = () => {
    const cluster = overview.data;
    return [
      h("h1", {}, "Cluster"),
      ...(cluster?.notes ?? []).map(note),
      cluster && verdict(cluster),
      cluster && summary(cluster),
      cluster && members(cluster.members, pages.data ?? []),
    ];
  };
  return { title: "Cluster", feed: overview, draw };
}

/** @param {string} text */
function note(text) {
  return h("div.notice.warn", {}, h("strong", {}, "Note"), h("div", {}, words(text)));
}

/** @param {Overview} overview */
function verdict({ problems, notes, hasQuorum }) {
  const well = notes.length > 0 ? "Otherwise all is well" : "All is well";
  if (problems.length === 0) return h("div.notice.good", {}, h("strong", {}, well));
  const items = problems.map((it) => h("li", {}, words(it)));
  const title = h("strong", {}, counted(problems.length, "problem"));
  return h("div.notice", { class: hasQuorum ? "warn" : "bad" }, title, h("ul", {}, items));
}

/** @param {Overview} overview */
function summary(overview) {
  const { hasQuorum, failureTolerance, alarms, lastBackupUnixMs } = overview;
  const tolerated = failureTolerance ? counted(failureTolerance, "more failure") : "no failure";
  return figures([
    {
      title: "Quorum",
      value: hasQuorum ? "Yes" : "None",
      note: hasQuorum ? `Tolerates ${tolerated}` : "No lock can be taken",
      tone: !hasQuorum && "bad",
    },
    {
      title: "Locks held",
      value: count(overview.locksHeld),
      note: `${count(overview.lockWaiters)} waiting`,
    },
    { title: "Alarms", value: alarms.join(", ") || "None", tone: alarms.length > 0 && "bad" },
    {
      title: "Last backup",
      value: lastBackupUnixMs ? `${duration(Date.now() - lastBackupUnixMs)} ago` : "None known",
    },
    { title: "Store", value: size(overview.usedBytes), note: store(overview) },
  ]);
}

/** @param {Overview} overview */
function store({ usedBytes, limitBytes, liveBytes }) {
  if (!limitBytes) return "No limit";
  const share = usedBytes / limitBytes;
  return [
    meter(share, "accent"),
    `${Math.floor(100 * share)} % of ${size(limitBytes)}`,
    liveBytes !== undefined && h("div", {}, `${size(liveBytes)} live; compacts when full`),
  ];
}

/**
 * @param {Member[]} all
 * @param {Pages} pages
 */
function members(all, pages) {
  /** @param {Member} member */
  const page = (member) => pages.find((it) => it.id === member.id);
  /** @param {Member} member */
  const link = (member) => {
    const origin = page(member)?.origin;
    return origin ? h("a", { href: `${origin}/ui/#/cluster` }, origin) : NONE;
  };
  const rows = table(
    "Members",
    [
      {
        title: "Name",
        class: "lead",
        cell: (it) => [words(it.name), page(it)?.isThis && faint(" serves this page")],
      },
      {
        title: "Role",
        class: "small",
        cell: ({ role }) => (role === "Leader" ? badge("accent", role) : role),
      },
      {
        title: "State",
        class: "tiny",
        cell: ({ isUp }) => (isUp ? badge("good", "Up") : badge("bad", "Down")),
      },
      {
        title: "Lag",
        class: "tiny number",
        cell: ({ lagEntries }) => (lagEntries === undefined ? NONE : count(lagEntries)),
      },
      {
        title: "Release",
        class: "small",
        cell: ({ release }) => (release ? words(release) : NONE),
      },
      { title: "Certificates", class: "small", cell: certificates },
      { title: "ID", class: "medium spare", cell: (it) => h("code.faint", {}, id(it.id)) },
      { title: "Address", class: "whole large", cell: link },
    ],
    all,
    (it) => it.id,
  );
  const up = all.filter((it) => it.isUp).length;
  return card("Members", faint(`${up} of ${all.length} up`), rows);
}

/** @param {Member} member */
function certificates({ certificateEndUnixMs }) {
  if (certificateEndUnixMs === undefined) return NONE;
  const leftMs = certificateEndUnixMs - Date.now();
  return leftMs > 0 ? `${duration(leftMs)} left` : badge("bad", "Expired");
}
