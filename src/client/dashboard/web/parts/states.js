// The small pieces that every view has: headings, cards, states, and what stands in for content that is missing.

import { ApiError, codeOf, messageOf } from "../lib/api.js";
import { h, own } from "../lib/dom.js";
import { age } from "../lib/format.js";
import { kindOf, pageOf } from "../lib/kinds.js";

/** A view with its heading, which is also the title of the tab. @param {string} title @param {Child} beside @param {Child[]} content */
export function page(title, beside, ...content) {
  return h("div", { class: "page" }, h("header", { class: "heading" }, h("h1", { tabindex: -1 }, title), beside), content);
}

/** @param {Child} title @param {Child[]} content */
export const card = (title, ...content) => h("section", { class: "card" }, h("h2", {}, title), content);

/** The shape of its mark repeats the colour's meaning. @param {Tone} tone @param {Child} text */
export const state = (tone, text) => h("span", { class: `state ${tone}` }, text);

/** @param {string} what */
export const loading = (what) => h("p", { class: "placeholder loading", role: "status" }, `Loading ${what}…`);

/** @param {Child} text @param {Child} [hint] */
export const empty = (text, hint) => h("div", { class: "placeholder" }, h("p", {}, h("strong", {}, text)), hint && h("p", {}, hint));

/** @param {Tone} tone @param {Child[]} content */
export const notice = (tone, ...content) => h("div", { class: `notice ${tone}` }, content);

/** @type {Record<number, [string, string]>} */
const FAILURES = {
  401: ["The cluster rejects the credential", "It may have expired or been revoked. Renew the kubeconfig; the dashboard reads it again."],
  403: ["You are not allowed to see this", "Choose a namespace in which you have rights, or request a role from an administrator."],
  404: ["Not found", ""],
};

/** Content that could not be loaded. @param {unknown} error */
export function failure(error) {
  const isOffline = error instanceof ApiError && error.isOffline;
  const [title, hint] = isOffline ? ["Disconnected", "This page reconnects by itself."] : (FAILURES[codeOf(error)] ?? ["The request failed", ""]);
  return h("div", { class: "placeholder", role: "alert" }, h("p", {}, h("strong", {}, title)), h("p", {}, withCode(messageOf(error))), hint && h("p", {}, hint));
}

/** A request of the user that failed. @param {unknown} error */
export const refusal = (error) => h("div", { class: "notice bad", role: "alert" }, withCode(messageOf(error)));

/** What stands in for a collection without rows; nothing once it has some. @param {import("../lib/live.js").Live} live @param {string} what @param {Child} none */
export function substitute(live, what, none) {
  if (live.items.size) return null;
  return live.error ? failure(live.error) : live.isLoaded ? none : loading(what);
}

/** Sets the parts of a text that stand in backticks as code. @param {string} text */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", {}, part) : part));

/** @param {string | undefined} time */
export const ago = (time) => age(time) && h("time", { datetime: time, title: time }, `${age(time)} ago`);

/** A link to the object of a reference; its name alone if the kind is unknown. @param {Json} reference @param {string | undefined} namespace @param {Child} [text] */
export function link(reference, namespace, text = reference.name) {
  const kind = kindOf(reference);
  const isComplete = kind && reference.name && (namespace || !kind.namespaced);
  return isComplete ? h("a", { href: pageOf(kind, { namespace, name: String(reference.name) }) }, text) : h("span", {}, text);
}

/** Terms and their values; those without a value are left out. @param {[string, Child][]} rows */
export function facts(rows) {
  const present = rows.filter(([, value]) => (Array.isArray(value) ? value.length : value || value === 0));
  return h("dl", { class: "facts" }, present.map(([term, value]) => [h("dt", {}, term), h("dd", {}, value)]));
}

/** A short table, whose rows become blocks on a phone. @param {string[]} headings @param {Child[][]} rows */
export function table(headings, rows) {
  const cells = (/** @type {Child[]} */ row) => row.map((cell, index) => h("td", { "data-label": headings[index] }, cell));
  return h("table", { class: "plain" }, h("thead", {}, h("tr", {}, headings.map((text) => h("th", { scope: "col" }, text)))), h("tbody", {}, rows.map((row) => h("tr", {}, cells(row)))));
}

/** @param {string} label @param {string} value @param {(text: string) => void} changed */
export function searchBox(label, value, changed) {
  /** @type {HTMLInputElement} */
  const input = h("input", { type: "search", "aria-label": label, placeholder: label, value, autocomplete: "off", spellcheck: "false", oninput: () => changed(input.value) });
  return own(input);
}

/** @param {string} label @param {boolean} checked @param {(checked: boolean) => void} changed */
export function checkbox(label, checked, changed) {
  return h("label", { class: "check" }, h("input", { type: "checkbox", checked, onchange: (event) => changed(event.target.checked) }), label);
}

/** @param {string} label @param {[string, string][]} options values and texts @param {string} chosen @param {(value: string) => void} changed */
export function select(label, options, chosen, changed) {
  const choices = options.map(([value, text]) => h("option", { value, selected: value === chosen }, text));
  return h("label", { class: "field" }, h("span", {}, label), h("select", { onchange: (event) => changed(event.target.value) }, choices));
}

/** Whether a text has all words of a search. @param {string} search */
export function matcher(search) {
  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  return (/** @type {string} */ lowerCase) => words.every((word) => lowerCase.includes(word));
}
