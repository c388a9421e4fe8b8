// The jobs that run once, as `holdfast runs` lists them. The member sorts and counts them.

import { typed } from "./bytes.js";
import { h } from "./dom.js";
import { Feed } from "./feed.js";
import { count, counted, moment } from "./format.js";
import { empty, NONE, pager, search, table } from "./parts.js";
import { readJobs } from "./read-runs.js";
import { address } from "./route.js";
import { result } from "./runs.js";
import { line } from "./text.js";

/** @import { Job, Jobs } from "./read-runs.js" */
/** @import { Route } from "./route.js" */
/** @import { View } from "./shell.js" */

/**
 * @param {Route} route
 * @returns {View}
 */
export function jobsView(route) {
  const { prefix = "", after } = route.options;
  /** @type {Jobs | undefined} Unlike the feed's data, this is never of another search. */
  let known;
  const feed = new Feed(async () => {
    known = await readJobs(typed(prefix), after, known);
    return known;
  });
  const list = () => {
    if (!feed.data) return undefined;
    const { jobs, next, total, failing } = feed.data;
    if (total === 0) return empty("No jobs were found", "holdfast lock --once records them.");
    const summary = `${count(jobs.length)} of ${counted(total, "job")}, ${count(failing)} failing`;
    return [rows(jobs), pager(route, next, summary)];
  };
  const draw = () => [
    h("h1", {}, "Jobs that run once"),
    h("section.card", {}, h("header", {}, search("Search by prefix", route)), list()),
  ];
  return { title: "Jobs", feed, draw };
}

/** @param {Job[]} jobs */
function rows(jobs) {
  /** @param {Job} job */
  const link = ({ name }) => h("a.name", { href: address("locks", name) }, line(name));
  return table(
    "Jobs",
    [
      { title: "Name", class: "lead prose", cell: link },
      { title: "Last result", class: "prose", cell: result },
      { title: "Id", class: "medium double", cell: (it) => line(it.id) },
      {
        title: "Last success",
        class: "large number double",
        cell: (it) => (it.succeededMs ? moment(it.succeededMs) : NONE),
      },
    ],
    jobs,
    (it) => it.name,
  );
}
