// CPU and memory of all pods or nodes of a list, from the metrics API where the cluster has one.

import { can } from "./access.js";
import { query, request } from "./api.js";
import { repeat } from "./dom.js";
import { bytes, cores, entries, quantity } from "./format.js";
import { apiPath, findKind } from "./kinds.js";

/** Nodes measure no more often. */
const INTERVAL = 15_000;
/** Nodes whose capacity is read. */
const NODES_MAX = 500;
const FORMATS = { cpu: cores, memory: bytes };
const COLUMNS = /** @type {const} */ ([["CPU", "cpu"], ["Memory", "memory"]]);

/** @typedef {keyof typeof FORMATS} Resource @typedef {Record<Resource, number>} Amounts */

/** @param {Item} item */
const nameOf = ({ metadata }) => `${metadata.namespace ?? ""}/${metadata.name}`;

/** @param {(Labels | undefined)[]} parts @returns {Amounts} */
function total(parts) {
  const sum = (/** @type {Resource} */ resource) => parts.reduce((sum, part) => sum + quantity(part?.[resource]), 0);
  return { cpu: sum("cpu"), memory: sum("memory") };
}

export class Usage {
  /** Replaced by each measurement. Undefined before the first, and without a metrics API. @type {Map<string, Amounts> | undefined} */
  measured;
  /** @type {Map<string, Amounts>} */
  #capacities = new Map();

  /** @param {Kind} kind @param {string} namespace @param {AbortSignal} signal @param {() => void} changed */
  constructor(kind, namespace, signal, changed) {
    /** A node's value is followed by its share. @type {Gauges["fields"]} */
    this.fields = COLUMNS.map(([name, resource]) => ({
      name,
      value: (row) => this.#amount(row, resource),
      text: (row) => this.#text(row, resource),
      width: kind.namespaced ? 9 : 15,
    }));
    const metrics = kind.group ? undefined : findKind(`${kind.plural}.metrics.k8s.io`);
    if (!metrics) return;
    /** @param {string} path @returns {Promise<Item[] | undefined>} */
    const list = (path) => request(path, { signal: AbortSignal.any([signal, AbortSignal.timeout(INTERVAL)]) }).then(({ items }) => entries(items), () => undefined);
    repeat(INTERVAL, signal, async () => {
      const items = (await can("list", metrics, namespace)) ? await list(apiPath(metrics, namespace)) : undefined;
      if (!items && !this.measured) return;
      if (kind.id === "nodes" && this.#capacities.size < NODES_MAX && items?.some((item) => !this.#capacities.has(nameOf(item)))) {
        const nodes = (await list(apiPath(kind) + query({ limit: NODES_MAX }))) ?? [];
        this.#capacities = new Map(nodes.map((node) => [nameOf(node), total([node.status?.capacity])]));
      }
      // After a failure the columns stay, without values that would pass for current ones.
      this.measured = new Map(items?.map((item) => [nameOf(item), total(item.usage ? [item.usage] : entries(item.containers).map(({ usage }) => usage))]));
      changed();
    });
  }

  /** Negative for what was not measured. @param {Item} row @param {Resource} resource */
  #amount(row, resource) {
    const amount = this.measured?.get(nameOf(row))?.[resource] ?? NaN;
    return amount >= 0 ? amount : -1;
  }

  /** @param {Item} row @param {Resource} resource */
  #text(row, resource) {
    const [amount, capacity] = [this.#amount(row, resource), this.#capacities.get(nameOf(row))?.[resource]];
    return amount < 0 ? "–" : FORMATS[resource](amount) + (capacity ? ` (${Math.round((100 * amount) / capacity)}%)` : "");
  }
}
