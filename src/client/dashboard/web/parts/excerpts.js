// Parts of an object's spec, shown within bounds; the YAML has all of them.

import { h } from "../lib/dom.js";
import { toText } from "../lib/format.js";
import { table } from "./states.js";

const ROWS_MAX = 200;
const CHARACTERS_MAX = 2000;

/** A value exactly as it is written. @param {unknown} value */
export function literal(value) {
  const text = toText(value);
  return h("span", { class: "literal" }, text.length > CHARACTERS_MAX ? `${text.slice(0, CHARACTERS_MAX)}…` : text);
}

/** Those of the notes that apply, in parentheses. @param {unknown[]} notes */
export function remark(...notes) {
  const text = notes.filter(Boolean).map(toText).join("; ");
  return text && h("span", { class: "muted" }, ` (${text})`);
}

/** @param {string[]} headings @param {Child[][]} rows */
export function boundedTable(headings, rows) {
  const rest = rows.length > ROWS_MAX && h("p", { class: "muted" }, `${rows.length - ROWS_MAX} more are in the YAML.`);
  return h("div", { class: "excerpt" }, table(headings, rows.slice(0, ROWS_MAX)), rest);
}
