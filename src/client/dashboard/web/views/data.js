// The values of a ConfigMap or a Secret, edited as text. Only keys that the user has changed are sent.

import { h, own, patch } from "../lib/dom.js";
import { bytes } from "../lib/format.js";
import { guardInput } from "../lib/router.js";
import { decode, encode, isSecret } from "../lib/secrets.js";
import { difference, lineDifference, reviewForm } from "../parts/review.js";
import { empty } from "../parts/states.js";
import { cancelLink, managedNotice, reviewPatch } from "./edit.js";

const FIELDS = ["data", "binaryData"];
const KEY = /^(?!\.$|\.\.)[-.\w]{1,253}$/;
const [ROWS_MIN, ROWS_MAX] = [2, 22];

/** @typedef {import("../parts/review.js").Hunks} Hunks */

/** @param {Item} object @param {string} field */
const isEncoded = (object, field) => isSecret(object) || field === "binaryData";
/** @param {Item} object @param {string} field @returns {Map<string, string>} */
const valuesOf = (object, field) => new Map(Object.entries(object[field] ?? {}).map(([key, value]) => [key, value ?? ""]));

/** Null for binary data. @param {string} stored @param {boolean} isBase64 */
function textOf(stored, isBase64) {
  const text = isBase64 ? decode(stored) : stored;
  return isBase64 && text?.includes("\0") ? null : text;
}

/**
 * A text area turns every line ending into LF. Lines that were there get theirs back, and new ones the most common one.
 * @param {string} edited @param {string} original
 */
function withEndings(edited, original) {
  if (!original.includes("\r")) return edited;
  const [lines, old, endings] = [edited.split("\n"), original.split(/\r\n?|\n/), original.match(/\r\n?|\n/g) ?? []];
  const [[usual]] = [...Map.groupBy(endings, (ending) => ending)].sort(([, a], [, b]) => b.length - a.length);
  let [head, tail] = [0, 0];
  const shorter = Math.min(lines.length, old.length);
  while (head < shorter && lines[head] === old[head]) head++;
  while (head + tail < shorter && lines.at(-1 - tail) === old.at(-1 - tail)) tail++;
  const between = Map.groupBy([...old.keys()].slice(head, old.length - tail).reverse(), (index) => old[index]);
  const added = lines.length - old.length;
  const origin = (/** @type {number} */ index) =>
    index < head ? index : index >= lines.length - tail ? index - added : (between.get(lines[index])?.pop() ?? (added ? -1 : index));
  return lines.map((line, index) => (index === lines.length - 1 ? line : line + (endings[origin(index)] ?? usual))).join("");
}

/** One key. Its text area exists only once its value is revealed or replaced, so a hidden value is nowhere in the page. */
class Entry {
  element = h("section", { class: "card entry" });
  isRemoved = false;
  /** Whether the stored value may be shown. */
  isRevealed = false;
  /** @type {HTMLTextAreaElement | undefined} */
  #area;
  /** What the text area began with; undefined for a new key, whose value may be empty. @type {string | undefined} */
  #initial;
  #text;
  #isBase64;
  #isSecret;
  #name;

  /** @param {Item} object @param {string} field @param {string} [key] missing for a new entry @param {string} [stored] */
  constructor(object, field, key, stored = "") {
    this.field = field;
    this.#name = key ?? own(h("input", { "aria-label": "Name of the new key", placeholder: "Key", autocomplete: "off", autocapitalize: "off", spellcheck: "false" }));
    this.#isSecret = isSecret(object);
    this.#isBase64 = isEncoded(object, field);
    this.#text = textOf(stored, this.#isBase64);
    this.size = this.#isBase64 ? atob(stored).length : 0;
    this.#open(key === undefined ? "new" : this.#isSecret || this.#text === null ? "closed" : "stored");
  }

  get key() {
    return typeof this.#name === "string" ? this.#name : this.#name.value.trim();
  }

  get isNew() {
    return typeof this.#name !== "string";
  }

  /** The value for a merge patch: null removes the key, and undefined leaves it. */
  get change() {
    if (this.isRemoved) return this.isNew ? undefined : null;
    if (!this.#area || this.#area.value === this.#initial || (this.isNew && !this.key && !this.#area.value)) return undefined;
    const text = withEndings(this.#area.value, this.isRevealed ? (this.#text ?? "") : "");
    return this.#isBase64 ? encode(text) : text;
  }

  focus() {
    (typeof this.#name === "string" ? (this.#area ?? this.element.querySelector("button")) : this.#name)?.focus();
  }

  /** @param {"closed" | "stored" | "new"} content */
  #open(content) {
    this.isRevealed = content === "stored";
    const typing = { spellcheck: "false", autocomplete: "off", autocapitalize: "off", wrap: "off", oninput: () => this.#draw() };
    this.#area = content === "closed" ? undefined : own(h("textarea", { class: "code", "aria-label": `Value of ${this.isNew ? "the new key" : this.key}`, ...typing }));
    if (this.#area && this.isRevealed) this.#area.value = this.#text ?? "";
    this.#initial = this.isNew ? undefined : this.#area?.value;
    this.#draw();
  }

  get #note() {
    if (this.isRemoved) return "Will be removed";
    if (!this.#area) return this.#text === null ? `${bytes(this.size)} of binary data` : "Hidden";
    if (this.#isSecret && /^.+\n$/.test(this.#area.value)) return "Ends with a line break";
    if (!this.isRevealed) return this.isNew ? "" : this.#area.value ? "Replaces the stored value" : "Unchanged until you type a value";
    return this.#text?.includes("\r") ? "Carriage returns are kept" : "";
  }

  #draw() {
    /** @param {string} verb @param {() => void} work */
    const button = (verb, work) => {
      const onclick = () => {
        work();
        this.#draw();
        (this.isRemoved ? this.element.querySelector("button") : this)?.focus();
      };
      return h("button", { type: "button", class: verb === "Remove" && "destructive", "data-key": verb, "aria-label": `${verb} ${this.isNew ? "the new key" : this.key}`, onclick }, verb);
    };
    const remove = () => {
      this.isRemoved = true;
      if (!this.isNew) return;
      this.element.parentElement?.focus();
      this.element.remove();
    };
    const buttons = this.isRemoved ? [button("Restore", () => (this.isRemoved = false))] : [
      !this.#area && this.#text !== null && button("Reveal", () => this.#open("stored")),
      !this.#area && button("Replace", () => this.#open("new")),
      this.#area && !this.isRevealed && !this.isNew && button("Keep", () => this.#open("closed")),
      button("Remove", remove),
    ];
    if (this.#area) Object.assign(this.#area, { hidden: this.isRemoved, rows: Math.max(ROWS_MIN, this.#area.value.split("\n", ROWS_MAX).length + 1) });
    const name = typeof this.#name === "string" ? h("h2", {}, this.isRemoved ? h("s", {}, this.#name) : this.#name) : this.#name;
    patch(this.element, h("div", { class: "toolbar" }, name, h("span", { class: "muted" }, this.#note), h("div", { class: "toolbar end" }, buttons)), this.#area);
  }
}

/** @param {Entry[]} all @returns {Json} */
function changesOf(all) {
  const changed = all.filter(({ change }) => change !== undefined);
  for (const entry of changed.filter(({ isNew }) => isNew)) {
    const { key } = entry;
    if (!KEY.test(key)) throw new Error(`The key “${key}” is not valid. Use 1 to 253 letters, digits, “-”, “_” and “.”, as in app.conf.`);
    if (all.some((other) => other !== entry && other.key === key && !(other.isNew && other.isRemoved))) throw new Error(`The key “${key}” exists already. Edit its value, or choose another name.`);
  }
  return Object.fromEntries([...Map.groupBy(changed, ({ field }) => field)].map(([field, members]) => [field, Object.fromEntries(members.map(({ key, change }) => [key, change]))]));
}

/** Each changed value line by line, then whatever else admission has changed. @param {Entry[]} all @param {Item} before @param {Item} after @returns {Promise<Hunks>} */
async function compare(all, before, after) {
  /** @type {Hunks} */
  const hunks = [];
  for (const field of FIELDS) {
    const [old, next] = [valuesOf(before, field), valuesOf(after, field)];
    for (const key of new Set([...old.keys(), ...next.keys()])) {
      if (old.get(key) === next.get(key)) continue;
      const entry = all.findLast((one) => one.key === key && !(one.isNew && one.isRemoved));
      /** @param {string | undefined} stored @param {string} side */
      const show = (stored, side) => {
        if (stored === undefined) return undefined;
        // The user has seen what they revealed or typed.
        if (isSecret(before) && !entry?.isRevealed && stored !== entry?.change) return `(the ${side} value is hidden)`;
        return textOf(stored, isEncoded(before, field)) ?? `(the ${side} value is ${bytes(atob(stored).length)} of binary data)`;
      };
      const [first = [], ...rest] = await lineDifference(show(old.get(key), "old"), show(next.get(key), "new"));
      hunks.push([["#", `${key}${!old.has(key) ? " (added)" : !next.has(key) ? " (removed)" : ""}`], ...first], ...rest);
    }
  }
  const withoutValues = (/** @type {Item} */ object) => ({ ...object, data: undefined, binaryData: undefined });
  return [...hunks, ...(await difference(withoutValues(before), withoutValues(after)))];
}

/** @param {Subject} subject */
export function dataTab(subject) {
  const { kind, object } = subject;
  if (object.immutable) return empty(`This ${kind.kind} is immutable.`, "Its values cannot be changed. Create one with another name, or delete it and create it again.");
  const all = FIELDS.flatMap((field) => [...valuesOf(object, field)].map(([key, stored]) => new Entry(object, field, key, stored)));
  /** @param {KeyboardEvent} event */
  const onkeydown = (event) => {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    form.requestSubmit();
  };
  const list = h("div", { class: "entries", tabindex: -1, onkeydown }, all.map(({ element }) => element));
  const add = () => {
    const entry = new Entry(object, "data");
    all.push(entry);
    list.append(entry.element);
    entry.element.scrollIntoView({ block: "nearest" });
    entry.focus();
  };
  const review = async () => {
    const { view, apply } = await reviewPatch(subject, object, changesOf(all), (before, after) => compare(all, before, after));
    return { view: [view, apply && h("p", { class: "muted" }, "Running pods receive changes to mounted files. Environment variables and subPath mounts need a restart.")], apply };
  };
  const form = reviewForm(list, review, [h("button", { type: "button", onclick: add }, "Add a key"), cancelLink(subject)]);
  guardInput(() => all.some(({ change }) => change !== undefined));
  return h("div", { class: "fill" }, managedNotice(object), form);
}
