// The rows of a list that the user has selected. They are known by UID, so an object that takes a selected name is not selected.

import { keyOf } from "./live.js";

export class Selection {
  /** @type {Set<string>} */
  #keys = new Set();
  /** Where a range begins. */
  #anchor = "";
  #changed;

  /** @param {() => void} changed */
  constructor(changed) {
    this.#changed = changed;
  }

  get size() {
    return this.#keys.size;
  }

  /** @param {Item} row */
  has(row) {
    return this.#keys.has(keyOf(row));
  }

  /** @param {Item[]} rows @param {boolean} isSelected */
  set(rows, isSelected) {
    for (const row of rows) this.#keys[isSelected ? "add" : "delete"](keyOf(row));
    this.#changed();
  }

  /** With `range`, the rows of it between this one and the one toggled before follow. @param {Item} row @param {Item[]} range */
  toggle(row, range = []) {
    const [from, to] = [this.#anchor, keyOf(row)].map((key) => range.findIndex((one) => keyOf(one) === key)).sort((a, b) => a - b);
    this.#anchor = keyOf(row);
    this.set(from < 0 ? [row] : range.slice(from, to + 1), !this.has(row));
  }

  clear() {
    this.#keys.clear();
    this.#anchor = "";
    this.#changed();
  }

  /** The selected objects; those that no longer exist are forgotten. @param {Map<string, Item>} items */
  within(items) {
    for (const key of this.#keys) if (!items.has(key)) this.#keys.delete(key);
    return [...this.#keys].flatMap((key) => items.get(key) ?? []);
  }
}
