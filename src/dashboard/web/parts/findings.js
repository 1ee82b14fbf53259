// The problems of `coracle status`, each with its remedy and a link to its object.

import { h } from "../lib/dom.js";
import { kindNamed, pageOf } from "../lib/kinds.js";
import { withCode } from "./states.js";

/** A finding about an object begins with its kind and its name, as kubectl takes them. */
const SUBJECT = /^([a-z]+) (?:([a-z0-9-]+)\/)?([a-z0-9](?:[a-z0-9.-]*[a-z0-9])?)(?=[ :])/;

/** @param {string} what */
function withLink(what) {
  const [subject, word, namespace, name] = SUBJECT.exec(what) ?? [];
  const kind = subject && kindNamed(word);
  if (!kind || kind.namespaced !== Boolean(namespace)) return withCode(what);
  return [h("a", { href: pageOf(kind, { namespace, name }) }, subject), what.slice(subject.length)];
}

/** A command runs to the end of a remedy. @param {string} remedy */
function withCommand(remedy) {
  const [, text, command] = /^(|.*: )(coracle [^`]*)$/s.exec(remedy) ?? [];
  return command ? [withCode(text), h("code", {}, command)] : withCode(remedy);
}

/** @param {{what: string, remedy: string}[]} problems */
export function findings(problems) {
  const item = (/** @type {typeof problems[0]} */ { what, remedy }) =>
    h("li", {}, h("p", { class: "message" }, withLink(what)), h("p", { class: "remedy" }, h("strong", {}, "Remedy "), withCommand(remedy)));
  return h("ul", { class: "findings" }, problems.map(item));
}
