// The rows of an API Table, searched and sorted. Only those in view exist as elements, so the length of a list costs no rendering.

import { h, patch } from "../lib/dom.js";
import { age, parseDuration, quantity, toText } from "../lib/format.js";
import { backupOf, toneOf } from "../lib/health.js";
import { pageOf } from "../lib/kinds.js";
import { rowMatcher } from "../lib/labels.js";
import { keyOf } from "../lib/live.js";
import { state } from "./states.js";

/** In pixels, as in the style sheet. */
const ROW_HEIGHT = 38;
const CHARACTER_WIDTH = 7.6;
const PHONE_WIDTH = 860;
const PICK_WIDTH = 38;
const NAME_WIDTH_MIN = 260;
const OVERSCAN = 8;
/** Columns of the API's own tables that hold a time as its distance from the response. */
const ELAPSED = ["Age", "Last Seen", "First Seen", "Last Schedule"];
const STATES = ["Status", "Phase", "State"];

/**
 * `value` sorts, and `text` is displayed. A measured field changes while its row does not, so it is neither cached nor searched.
 * A cell with a `tone` is drawn as a state.
 * @typedef {{name: string, value: (row: Item) => string | number, text: (row: Item) => string, tone?: (row: Item) => Tone | undefined, isName?: boolean, isMeasured?: boolean, width: number}} Field
 */

/** Orders numbers inside text by their value. @param {string} text */
const natural = (text) => text.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(12, "0"));

/** @param {Column} column @param {number} index @returns {Field} */
function toField({ name, type, format }, index) {
  const cell = (/** @type {Item} */ row) => toText(row.cells[index]);
  if (type === "date" || ELAPSED.includes(name)) {
    const time = (/** @type {Item} */ row) =>
      (name === "Age" && Date.parse(row.metadata.creationTimestamp)) || row.received - 1000 * parseDuration(cell(row)) || Date.parse(cell(row)) || NaN;
    return { name: name === "Created At" ? "Age" : name, value: (row) => -time(row) || Infinity, text: (row) => age(time(row)) || cell(row), width: 0 };
  }
  // As in "2 (15s ago)", the count of restarts.
  const text = (/** @type {Item} */ row) => cell(row).replace(/(?<=^\d+ \()(?:\d+[ydhms])+(?= ago\)$)/, (then) => age(row.received - 1000 * parseDuration(then)));
  const value = (/** @type {Item} */ row) => {
    const number = format === "name" ? NaN : quantity(cell(row).replace(/ \(.*/, ""));
    return Number.isNaN(number) ? natural(cell(row)) : number;
  };
  return { name, value, text: name === "Restarts" ? text : cell, isName: format === "name", width: 0 };
}

/** Claims without a backup sort after the oldest. @returns {Field} */
function backupField() {
  const text = (/** @type {Item} */ row) => {
    const { isOff, time, problem } = backupOf(row);
    return isOff ? "off" : problem ? `${age(time) || "none"} (${problem})` : age(time) || "–";
  };
  const value = (/** @type {Item} */ row) => {
    const { isOff, time = "" } = backupOf(row);
    return isOff ? "off" : -Date.parse(time) || Infinity;
  };
  return { name: "Last backup", value, text, tone: (row) => (backupOf(row).problem ? "warn" : undefined), width: 0 };
}

/** Its label fills the cell. @param {string} label @param {(event: Json) => void} onclick */
const pickBox = (label, onclick) => h("label", {}, h("input", { type: "checkbox", "aria-label": label, onclick }));

export class Grid {
  /** The rows that match the search, in order. @type {Item[]} */
  rows = [];
  element;
  /** With one, rows have check boxes. @type {import("../lib/selection.js").Selection | undefined} */
  selection;

  #kind;
  #showsNamespace;
  #sorted;
  #head = h("thead");
  #body = h("tbody");
  #table;
  /** @type {Field[]} */
  #fields = [];
  /** @type {unknown[]} */
  #source = [];
  /** @type {Item[]} */
  #all = [];
  /** What was computed for a row; a changed object is a new row. @type {WeakMap<Item, {text: string, value: string | number, tie: string}>} */
  #keys = new WeakMap();
  /** @type {Map<string, {element: HTMLElement, row?: Item, drawn: number}>} */
  #elements = new Map();
  #spacers = [0, 1].map(() => h("tr", { "aria-hidden": "true", class: "spacer" }));
  #sort = "";
  /** The measurements that the order is based on. @type {unknown[]} */
  #measured = [];

  /** @param {Kind} kind @param {boolean} showsNamespace @param {(sort: string) => void} sorted gets a column's name, after `-` for descending order */
  constructor(kind, showsNamespace, sorted) {
    this.#kind = kind;
    this.#showsNamespace = showsNamespace;
    this.#sorted = sorted;
    this.#table = h("table", { "aria-label": kind.title }, this.#head, this.#body);
    this.element = h("div", { class: "grid", onscroll: () => this.draw(), onkeydown: (event) => this.#press(event) }, this.#table);
    new ResizeObserver(() => this.draw()).observe(this.element);
  }

  /** @param {import("../lib/live.js").Live} live @param {Gauges[]} gauges @param {string} search @param {string} sort @param {boolean} isWide */
  update(live, gauges, search, sort, isWide) {
    const source = [live.columns, isWide, sort, this.selection, ...gauges.map(({ measured }) => Boolean(measured))];
    if (source.some((part, index) => part !== this.#source[index])) this.#configure(live.columns, gauges, isWide, sort);
    this.#source = source;
    const field = this.#fields.find(({ name }) => name === this.#sort.replace(/^-/, "")) ?? this.#fields[0];
    // Rows that were sorted before keep their order, which makes sorting again nearly linear.
    const all = this.#all.filter((row) => live.items.get(keyOf(row)) === row);
    for (const row of live.items.values()) if (!this.#keys.has(row)) all.push(this.#index(row, field));
    const direction = this.#sort.startsWith("-") ? -1 : 1;
    const keyed = all.map((row) => ({ row, key: /** @type {Json} */ (this.#keys.get(row)) }));
    const isRemeasured = gauges.some(({ measured }, index) => measured !== this.#measured[index]);
    if (field.isMeasured && isRemeasured) for (const { row, key } of keyed) key.value = field.value(row);
    this.#measured = gauges.map(({ measured }) => measured);
    const compare = (/** @type {Json} */ a, /** @type {Json} */ b) => (typeof a !== typeof b ? (typeof a < typeof b ? -1 : 1) : a < b ? -1 : Number(a > b));
    keyed.sort((a, b) => direction * compare(a.key.value, b.key.value) || compare(a.key.tie, b.key.tie));
    const matches = rowMatcher(search);
    this.#all = keyed.map(({ row }) => row);
    this.rows = keyed.filter(({ row, key }) => matches(key.text, row.metadata.labels)).map(({ row }) => row);
    this.#drawHead();
    this.draw();
  }

  /** @param {Column[]} columns @param {Gauges[]} gauges @param {boolean} isWide @param {string} sort */
  #configure(columns, gauges, isWide, sort) {
    const own = (/** @type {string} */ name, /** @type {"name" | "namespace"} */ key) => {
      const text = (/** @type {Item} */ row) => row.metadata[key] ?? "";
      return { name, text, value: (/** @type {Item} */ row) => natural(text(row)), isName: key === "name", width: 0 };
    };
    this.#fields = columns.map(toField).filter((_, index) => isWide || !columns[index].priority);
    if (!this.#fields.some(({ isName }) => isName)) this.#fields.push(own("Name", "name"));
    if (this.#showsNamespace) this.#fields.splice(1, 0, own("Namespace", "namespace"));
    // The columns of claims and Services that follow these are outside of most windows.
    const before = this.#fields.findIndex(({ name }) => ["Age", "Volume", "Cluster-IP"].includes(name));
    const measured = gauges.flatMap(({ measured, fields }) => (measured ? fields : [])).map((field) => ({ ...field, isMeasured: true }));
    if (columns.length) this.#fields.splice(before < 0 ? this.#fields.length : before, 0, ...measured);
    const status = this.#fields.findIndex(({ name }) => STATES.includes(name));
    // The last columns of claims are outside of most windows, where a warning would be missed.
    if (this.#kind.id === "persistentvolumeclaims" && status >= 0) this.#fields.splice(status + 1, 0, backupField());
    // A phone shows two columns without scrolling.
    if (status > 1 && innerWidth < PHONE_WIDTH) this.#fields.splice(1, 0, ...this.#fields.splice(status, 1));
    this.#sort = this.#fields.some(({ name }) => name === sort.replace(/^-/, "")) ? sort : this.#fields[0].name;
    this.#keys = new WeakMap();
    this.#all = [];
    for (const cached of this.#elements.values()) cached.row = undefined;
  }

  /** @param {Item} row */
  #textsOf(row) {
    return this.#fields.map((field) => (field.isMeasured ? "" : field.text(row)));
  }

  /** What a search reads of a row. @param {Item} row */
  searchText(row, texts = this.#textsOf(row)) {
    return [row.metadata.name, ...texts, ...(row.cells ?? [])].join("\n").toLowerCase();
  }

  /** @param {Item} row @param {Field} sortedBy */
  #index(row, sortedBy) {
    const { name, namespace } = row.metadata;
    const texts = this.#textsOf(row);
    // Widths only grow, so that columns stand still while the list scrolls.
    this.#fields.forEach((field, index) => (field.width = Math.max(field.width, field.name.length + 2, Math.min(texts[index].length + 1, 60))));
    this.#keys.set(row, { text: this.searchText(row, texts), value: sortedBy.value(row), tie: `${namespace}/${name}` });
    return row;
  }

  #drawHead() {
    const needed = (/** @type {Field} */ { width, name, tone }) => Math.ceil(width * CHARACTER_WIDTH) + (tone || STATES.includes(name) ? 44 : 26);
    // Long names are cut before the other columns leave the window.
    const excess = this.#fields.reduce((sum, field) => sum + needed(field), PICK_WIDTH) - this.element.clientWidth;
    const pixels = (/** @type {Field} */ field) => (field.isName && excess > 0 && this.element.clientWidth > 0 ? Math.min(needed(field), Math.max(needed(field) - excess, NAME_WIDTH_MIN)) : needed(field));
    const heading = (/** @type {Field} */ field) => {
      const order = this.#sort === field.name ? "ascending" : this.#sort === `-${field.name}` ? "descending" : null;
      // The greatest use comes first.
      const onclick = () => this.#sorted(order === "ascending" || (!order && field.isMeasured) ? `-${field.name}` : field.name);
      return h("th", { scope: "col", "aria-sort": order, style: { width: `${pixels(field)}px` } }, h("button", { onclick }, field.name));
    };
    const { selection } = this;
    const all = selection && h("th", { scope: "col", class: "pick" }, pickBox("Select all", (event) => selection.set(this.rows, event.target.checked)));
    patch(this.#head, h("tr", { "aria-rowindex": 1 }, all, this.#fields.map(heading)));
    const box = this.#head.querySelector("input");
    const count = selection?.size ? this.rows.filter((row) => selection.has(row)).length : 0;
    if (box) Object.assign(box, { checked: count > 0 && count === this.rows.length, indeterminate: count > 0 && count < this.rows.length });
    this.#table.setAttribute("aria-rowcount", String(this.rows.length + 1));
  }

  drawSelection() {
    this.#drawHead();
    this.draw();
  }

  /** Brings the rows in view up to date. */
  draw() {
    const count = Math.ceil(this.element.clientHeight / ROW_HEIGHT) + 2 * OVERSCAN;
    const first = Math.max(0, Math.min(Math.floor(this.element.scrollTop / ROW_HEIGHT) - OVERSCAN, this.rows.length - count));
    const visible = new Map(this.rows.slice(first, first + count).map((row) => [keyOf(row), row]));
    for (const [key, { element }] of this.#elements) {
      if (visible.has(key)) continue;
      element.remove();
      this.#elements.delete(key);
    }
    const [above, below] = this.#spacers;
    above.style.height = `${first * ROW_HEIGHT}px`;
    below.style.height = `${(this.rows.length - first - visible.size) * ROW_HEIGHT}px`;
    const wanted = [above, ...[...visible].map(([key, row], offset) => this.#rowElement(key, row, first + offset)), below];
    const focused = document.activeElement;
    wanted.forEach((element, index) => this.#body.children[index] === element || this.#body.insertBefore(element, this.#body.children[index] ?? null));
    // An element that is moved loses the focus.
    if (focused instanceof HTMLElement && focused !== document.activeElement && focused.isConnected) focused.focus({ preventScroll: true });
  }

  /** @param {string} key @param {Item} row @param {number} index */
  #rowElement(key, row, index) {
    const cached = this.#elements.get(key) ?? { element: h("tr"), drawn: 0 };
    // Ages advance without any change of the row.
    if (cached.row !== row || Date.now() - cached.drawn >= 900) {
      const { selection } = this;
      const label = `Select ${this.#showsNamespace ? `${row.metadata.namespace}/` : ""}${row.metadata.name}`;
      const pick = selection && h("td", { class: "pick" }, pickBox(label, (event) => selection.toggle(row, event.shiftKey ? this.rows : [])));
      patch(cached.element, pick, this.#fields.map((field) => this.#cell(field, row)));
      this.#elements.set(key, { element: cached.element, row, drawn: Date.now() });
    }
    cached.element.setAttribute("aria-rowindex", String(index + 2));
    const box = /** @type {HTMLInputElement | null | undefined} */ (this.selection && cached.element.firstChild?.firstChild?.firstChild);
    if (box) box.checked = Boolean(this.selection?.has(row));
    return cached.element;
  }

  /** @param {Field} field @param {Item} row */
  #cell(field, row) {
    const text = field.text(row);
    const title = text.length > 24 && text;
    if (field.isName) return h("td", { title }, h("a", { href: pageOf(this.#kind, row.metadata) }, text));
    const lacksReady = (/** @type {Field} */ one) => {
      const [, ready, wanted] = (one.name === "Ready" && /^(\d+)\/(\d+)$/.exec(one.text(row))) || [];
      return Number(ready) < Number(wanted) && !row.cells.includes("Completed");
    };
    const isShort = lacksReady(field);
    const tone = STATES.includes(field.name) && text ? (text === "Running" && this.#fields.some(lacksReady) ? "warn" : toneOf(text)) : field.tone?.(row);
    const content = tone ? state(tone, text) : text;
    return h("td", { title, class: isShort ? "short" : /^(<\w+>|–)$/.test(text) && "muted" }, content);
  }

  /** Moves the focus to a row. @param {number} index */
  focus(index) {
    const bounded = Math.max(0, Math.min(this.rows.length - 1, index));
    if (!this.rows[bounded]) return;
    const top = bounded * ROW_HEIGHT;
    this.element.scrollTop = Math.min(top, Math.max(this.element.scrollTop, top + 2 * ROW_HEIGHT - this.element.clientHeight));
    this.draw();
    this.#elements.get(keyOf(this.rows[bounded]))?.element.querySelector("a")?.focus({ preventScroll: true });
  }

  /** @param {KeyboardEvent} event */
  #press(event) {
    const page = Math.floor(this.element.clientHeight / ROW_HEIGHT) - 1;
    const step = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, End: Infinity, Home: -Infinity }[event.key];
    const row = event.target instanceof Element && event.target.closest("tr");
    if (!row) return;
    const index = Number(row.getAttribute("aria-rowindex")) - 2;
    if (step) {
      const [from, to] = [index, index + step].sort((a, b) => a - b);
      if (event.shiftKey) this.selection?.set(this.rows.slice(Math.max(0, from), Math.max(0, to + 1)), true);
      this.focus(index + step);
    } else if (!this.selection) return;
    else if (event.key === " " && event.target instanceof HTMLAnchorElement) this.selection.toggle(this.rows[index], event.shiftKey ? this.rows : []);
    else if (event.key === "a" && (event.ctrlKey || event.metaKey)) this.selection.set(this.rows, true);
    else if (event.key === "Escape") this.selection.clear();
    else return;
    event.preventDefault();
  }
}
