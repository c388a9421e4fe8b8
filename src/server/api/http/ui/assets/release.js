// The dialog that asks a holder to release, or releases a place by force.
//
// It acts on the token that was shown when it opened. If the lock changes hands meanwhile, the
// member refuses the call, so the next holder is never hit.

import { CallError, Code, call } from "./api.js";
import { utf8 } from "./bytes.js";
import { draw, h, submitted } from "./dom.js";
import { setPaused } from "./feed.js";
import { labelOf } from "./places.js";
import { line, words } from "./text.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { Place } from "./read-locks.js" */

/** The member's limit for a name and a reason. */
const MAX_TEXT_BYTES = 256;

/**
 * @typedef {object} Release
 * @property {Bytes} name
 * @property {Place} place
 * @property {boolean} isHolder
 * @property {boolean} isForce
 * @property {string | undefined} user
 */
/** @typedef {{ isSending?: boolean, error?: string, result?: string }} Progress */

const dialog = /** @type {HTMLDialogElement} */ (document.getElementById("release"));
/** @type {Release | undefined} */
let shown;

addEventListener("hashchange", () => dialog.close());

/** @param {Release} release */
export function openRelease(release) {
  shown = release;
  draw(dialog, []);
  show(release, {});
  dialog.showModal();
}

/**
 * @param {Release} release
 * @param {Progress} progress
 */
function show(release, progress) {
  if (release !== shown) return;
  const { name, place, isHolder, isForce } = release;
  const facts = h(
    "dl.facts",
    {},
    [h("dt", {}, "Lock"), h("dd.name", {}, line(name))],
    [h("dt", {}, isHolder ? "Holder" : "Waiter"), h("dd", {}, words(place.owner), labelOf(place))],
    [h("dt", {}, "Token"), h("dd", {}, place.token)],
  );
  const title = h("h2", { id: "release-title" }, isForce ? "Release by force" : "Ask to release");
  const { result } = progress;
  const done = [h("p", { role: "status" }, result), h("footer", {}, closeButton("Close"))];
  draw(dialog, [title, facts, ...(result ? done : [form(release, progress)])]);
  if (result) dialog.querySelector("button")?.focus();
}

/** @param {string} title */
function closeButton(title) {
  return h("button", { type: "button", onclick: () => dialog.close() }, title);
}

/**
 * @param {Release} release
 * @param {Progress} progress
 */
function form(release, { isSending, error }) {
  const { isForce, isHolder, user } = release;
  const onsubmit = submitted((field) => {
    if (!isSending) send(release, user ?? field("by").trim(), field("reason").trim());
  });
  const text = { type: "text", autocomplete: "off" };
  const warning = isHolder
    ? "The next waiter gets the lock at once. This holder may still be running: only fencing " +
      "keeps its writes out."
    : "This waiter will be removed from the queue.";
  const confirmation = isHolder ? "I accept that two jobs may overlap" : "Remove this waiter";
  return h(
    "form",
    { onsubmit },
    isForce
      ? h("p.notice.bad", {}, warning)
      : h("p", {}, "The holder receives your request, and decides whether to release."),
    h("label", {}, "Reason", h("input", { ...text, name: "reason", required: true })),
    !user && h("label", {}, "Your name (optional)", h("input", { ...text, name: "by" })),
    isForce && h("label.check", {}, h("input", { type: "checkbox", required: true }), confirmation),
    error && h("p.notice.bad", { role: "alert" }, words(error)),
    h(
      "footer",
      {},
      closeButton("Cancel"),
      h(
        "button.primary",
        { type: "submit", class: isForce && "danger", "aria-disabled": isSending && "true" },
        isForce ? "Release by force" : "Send request",
      ),
    ),
  );
}

/**
 * @param {Release} release
 * @param {string} by
 * @param {string} reason
 */
async function send(release, by, reason) {
  if (reason === "") return show(release, { error: "Enter a reason. The history records it." });
  if ([by, reason].some((it) => utf8(it).length > MAX_TEXT_BYTES)) {
    return show(release, { error: `Shorten the reason and the name to ${MAX_TEXT_BYTES} bytes.` });
  }
  show(release, { isSending: true });
  const { name, place, isForce } = release;
  const method = isForce ? "ForceRelease" : "RequestRelease";
  const request = { name: btoa(name), token: place.token, by: by || "the web UI", reason };
  try {
    const answer = await call(`holdfast.v1.Locks/${method}`, request);
    show(release, { result: outcome(isForce, /** @type {{ told?: boolean }} */ (answer).told) });
  } catch (error) {
    if (!(error instanceof CallError)) throw error;
    show(release, failure(error));
  }
  setPaused(false);
}

/**
 * @param {boolean} isForce
 * @param {boolean | undefined} wasDelivered
 */
function outcome(isForce, wasDelivered) {
  if (isForce) return "The queue entry was released by force.";
  if (wasDelivered) return "The holder has received your request.";
  return "Your request is recorded, but has not reached the holder. Not every client listens for one.";
}

/**
 * @param {CallError} error
 * @returns {Progress}
 */
function failure(error) {
  if (error.code === Code.precondition) {
    return { result: "This entry has already left the queue. Nothing was changed." };
  }
  const doubt = " The call may still have taken effect. It is safe to repeat it.";
  return { error: error.message + (error.isOutage ? doubt : "") };
}
