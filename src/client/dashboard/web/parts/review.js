// A change is shown before it is made: the server's dry run, and its difference to what exists.

import { messageOf, own } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { editable } from "../lib/patches.js";
import { conceal } from "../lib/secrets.js";
import { toast } from "./dialog.js";
import { notice, refusal } from "./states.js";

/** @typedef {[sign: string, text: string][][]} Hunks */

const LINES_MAX = 3000;

/** @param {Item | null} before @param {Item} after @param {boolean} [isRevealed] whether a Secret's values may be shown @returns {Promise<Hunks>} */
export function difference(before, after, isRevealed = false) {
  const [old, next] = isRevealed ? [before, after] : [before && conceal(before), conceal(after, before)];
  return own("diff", { body: [old && editable(old), editable(next)] });
}

/** Of two texts, whatever their line endings; undefined stands for none. @param {string | undefined} before @param {string | undefined} after @returns {Promise<Hunks>} */
export async function lineDifference(before, after) {
  // The server compares YAML, which would quote a whole text for one tab. So it gets a number for each distinct line.
  const sides = [before, after].map((text) => text?.split(/\r\n?|\n/));
  const lines = [...new Set(sides.flatMap((side) => side ?? []))];
  const numbers = new Map(lines.map((line, index) => [line, index]));
  /** @type {Hunks} */
  const hunks = await own("diff", { body: sides.map((side) => side?.map((line) => numbers.get(line)) ?? null) });
  return hunks.map((hunk) => hunk.map(([sign, item]) => [sign, lines[Number(item.replace("-", ""))]]));
}

/** A line with the sign `#` is a heading. @param {Hunks} hunks @param {string[]} [warnings] */
export function diffView(hunks, warnings = []) {
  const all = hunks.flatMap((hunk, index) => (index && hunk[0][0] !== "#" ? [["…", ""], ...hunk] : hunk));
  const line = (/** @type {string[]} */ [sign, text]) => (sign === "#" ? h("strong", {}, text) : h(sign === "+" ? "ins" : sign === "-" ? "del" : "span", {}, `${sign} ${text}`));
  return [
    warnings.map((warning) => notice("warn", warning)),
    all.length ? h("pre", { class: "code diff", tabindex: 0 }, all.slice(0, LINES_MAX).map(line)) : h("p", { class: "muted" }, "No change."),
    all.length > LINES_MAX && notice("warn", `${all.length - LINES_MAX} more lines are not shown.`),
  ];
}

/** A text area for YAML. Tab keeps moving the focus; Enter keeps the indentation. @param {string} text @param {string} [placeholder] */
export function editor(text, placeholder) {
  /** @param {KeyboardEvent} event */
  const onkeydown = (event) => {
    if (event.key !== "Enter" || event.isComposing) return;
    event.preventDefault();
    if (event.ctrlKey || event.metaKey) return area.form?.requestSubmit();
    const line = area.value.slice(area.value.lastIndexOf("\n", area.selectionStart - 1) + 1, area.selectionStart);
    // Unlike setRangeText, this keeps the undo history.
    document.execCommand("insertText", false, `\n${/^ *(- )?/.exec(line)?.[0].replace("-", " ")}`);
  };
  /** @type {HTMLTextAreaElement} */
  const area = h("textarea", { class: "code editor", "aria-label": "YAML", placeholder, spellcheck: "false", autocapitalize: "off", wrap: "off", onkeydown });
  area.value = text;
  return area;
}

/** Takes the form in view back to its text, because its review no longer holds. */
export let discardReview = () => {};

/**
 * The two steps of a change. `review` runs the dry run; without `apply` in its result there is nothing to apply.
 * @param {HTMLElement} area @param {() => Promise<{view: Child, apply?: () => Promise<unknown>}>} review @param {Child} controls
 */
export function reviewForm(area, review, controls) {
  const [error, result] = [h("div", { class: "slot" }), h("div", { class: "fill" })];
  /** Shows a failure. While a request runs, the form takes no input, which the request would not include. @param {() => Promise<unknown>} work */
  const attempt = async (work) => {
    if (controlled.disabled) return;
    const focused = document.activeElement;
    controlled.disabled = true;
    error.replaceChildren();
    await work().catch((failure) => (error.isConnected ? error.append(refusal(failure)) : toast(messageOf(failure))));
    controlled.disabled = false;
    if (error.firstChild && focused instanceof HTMLElement) focused.focus();
  };
  let discards = 0;
  const edit = () => {
    discards++;
    editing.hidden = false;
    result.hidden = true;
    error.replaceChildren();
    area.focus();
  };
  discardReview = edit;
  const showReview = async () => {
    const began = discards;
    const { view, apply } = await review();
    if (discards !== began) return;
    const heading = h("h2", { tabindex: -1 }, "Result of the dry run");
    const confirm = apply && h("button", { type: "button", class: "primary", onclick: () => attempt(apply) }, "Apply");
    result.replaceChildren(h("div", { class: "card scrolls" }, heading, view), h("div", { class: "toolbar" }, confirm, h("button", { type: "button", onclick: edit }, "Back to the text")));
    editing.hidden = true;
    result.hidden = false;
    heading.focus();
  };
  const submit = h("button", { class: "primary" }, "Review changes");
  const editing = h("div", { class: "fill" }, area, h("div", { class: "toolbar" }, submit, controls));
  const controlled = h("fieldset", { class: "fill" }, editing, result);
  result.hidden = true;
  /** @param {SubmitEvent} event */
  const onsubmit = (event) => {
    event.preventDefault();
    attempt(showReview);
  };
  return h("form", { class: "fill", onsubmit }, error, controlled);
}
