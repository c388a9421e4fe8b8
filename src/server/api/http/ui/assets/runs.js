// Shows the runs of a job that runs once: the latest attempt at each id.

import { h } from "./dom.js";
import { count, counted, exactDuration, moment } from "./format.js";
import { badge, card, faint, NONE, table } from "./parts.js";
import { address } from "./route.js";
import { line, words } from "./text.js";

/** @import { Tone } from "./parts.js" */
/** @import { Run, Runs } from "./read-runs.js" */

/** @type {Record<string, [text: string, tone: Tone] | undefined>} */
const STATES = {
  started: ["Running", "accent"],
  crashed: ["Crashed", "bad"],
  succeeded: ["Succeeded", "good"],
  failed: ["Failed", "bad"],
};

/** @param {Runs} runs */
export function runsCard({ latest, total }) {
  if (total === 0) return undefined;
  const rows = table(
    "Runs",
    [
      { title: "Id", class: "lead prose large", cell: link },
      { title: "Result", class: "prose", cell: result },
      { title: "Owner", class: "medium double", cell: (it) => (it.owner ? words(it.owner) : NONE) },
      {
        title: "Attempt",
        class: "tiny number",
        cell: (it) => (it.attempt ? count(it.attempt) : NONE),
      },
      { title: "Took", class: "small number", cell: took },
      {
        title: "Started",
        class: "large number double",
        cell: (it) => (it.startedMs ? moment(it.startedMs) : NONE),
      },
    ],
    latest,
    (it) => it.key,
  );
  const part = latest.length < total ? `The latest ${latest.length} of ` : "";
  return card("Runs", faint(part + counted(total, "run")), rows);
}

/** @param {Run} run */
function link({ key, id }) {
  return h("a.name", { href: address("keys", key) }, line(id));
}

/** @param {Pick<Run, "state" | "detail">} run */
export function result({ state, detail }) {
  const [text, tone] = STATES[state] ?? ["Unreadable", "warn"];
  return [badge(tone, text), detail !== "" && faint(" ", words(detail))];
}

/** @param {Run} run */
function took({ startedMs, endedMs }) {
  return startedMs && endedMs ? exactDuration(Math.max(0, endedMs - startedMs)) : NONE;
}
