// The form that replaces a view until the user has logged in. The password is not kept.

import { CallError, Code, logIn, login } from "./api.js";
import { h, redraw, submitted } from "./dom.js";
import { words } from "./text.js";

let problem = "";
let isSending = false;

export function loginForm() {
  const field = { required: true, autocapitalize: "off", spellcheck: "false" };
  const user = { ...field, type: "text", name: "user", autocomplete: "username", autofocus: true };
  const password = { ...field, type: "password", name: "password" };
  return h(
    "form.card.login",
    { onsubmit: submitted((field) => send(field("user"), field("password"))) },
    h("h1", {}, "Log in"),
    h(
      "p.faint",
      {},
      login.hasEnded ? "Your session has expired. " : "This cluster uses authentication. ",
      "You will see what your roles may read.",
    ),
    h("label", {}, "User", h("input", user)),
    h("label", {}, "Password", h("input", { ...password, autocomplete: "current-password" })),
    problem && h("p.notice.bad", { role: "alert" }, words(problem)),
    h("button.primary", { type: "submit", "aria-disabled": isSending && "true" }, "Log in"),
  );
}

/**
 * @param {string} user
 * @param {string} password
 */
async function send(user, password) {
  if (isSending) return;
  [isSending, problem] = [true, ""];
  redraw();
  try {
    await logIn(user, password);
  } catch (error) {
    if (!(error instanceof CallError)) throw error;
    problem = error.code === Code.invalid ? "Wrong user name or password." : error.message;
    isSending = false;
    redraw();
  }
}
