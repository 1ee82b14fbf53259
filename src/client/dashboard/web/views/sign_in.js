// The page of a browser without a session.

import { SESSION_KEY, messageOf, signIn } from "../lib/api.js";
import { h, patch } from "../lib/dom.js";
import { notice, refusal, withCode } from "../parts/states.js";

/** @param {string} text */
const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;

/** @param {() => void} signedIn */
function tokenForm(signedIn) {
  const error = h("div");
  const input = h("input", { type: "password", required: true, autofocus: true, autocomplete: "off" });
  /** @param {SubmitEvent} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    const token = /\btoken"?:\s*["']?([^\s"',}]+)/.exec(input.value)?.[1] ?? input.value.replace(/^\s*Bearer /, "");
    const refused = await signIn({ token }).then((text) => text && sentence(text), messageOf);
    if (refused) patch(error, refusal(refused));
    else signedIn();
  };
  return h(
    "form",
    { onsubmit },
    h("label", { class: "stacked" }, "Token", input),
    error,
    h("button", { class: "primary" }, "Sign in"),
    h("p", { class: "muted" }, withCode("You get exactly the rights of the token. Paste the whole output of `coracle kubeconfig`, or that of `kubectl create token NAME`.")),
  );
}

/** @param {import("../lib/api.js").ApiError} error @param {() => void} signedIn */
const method = (error, signedIn) =>
  error.reason === "TokenRequired" ? tokenForm(signedIn) : h("p", {}, withCode("Open the link that `coracle dashboard` prints. Each link works once; press Enter in its terminal for another one."));

/** Stands above a view with typed text, which stays in the page. @param {import("../lib/api.js").ApiError} error @param {() => void} signedIn */
export function signInAgain(error, signedIn) {
  const where = error.reason === "TokenRequired" ? "" : " in another tab";
  return h("div", { class: "card sign-in" }, notice("warn", `The session has ended. Your text is kept here; sign in again${where} to continue.`), method(error, signedIn));
}

/** @param {import("../lib/api.js").ApiError} error @param {string} linkRefusal */
export function signInView(error, linkRefusal) {
  const cause = linkRefusal || (localStorage.getItem(SESSION_KEY) && "the session has ended");
  document.title = "Sign in · Coracle";
  const heading = h("h1", {}, h("img", { src: "/assets/icon.svg", alt: "", width: 36, height: 36 }), "Sign in to Coracle");
  return h("main", { class: "alone" }, h("div", { class: "card sign-in" }, heading, cause && notice("warn", sentence(cause)), method(error, () => location.reload())));
}
