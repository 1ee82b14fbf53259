// Nodes with their use of CPU, memory and disk.

import { can } from "../lib/access.js";
import { request } from "../lib/api.js";
import { h, repeat } from "../lib/dom.js";
import { bytes, cores, quantity } from "../lib/format.js";
import { stateOf } from "../lib/health.js";
import { fillTone } from "../lib/history.js";
import { builtIn, pageOf, pathOf } from "../lib/kinds.js";
import { state, table } from "./states.js";

const INTERVAL = 15_000;

/** What was measured, by the name of the node. @typedef {Map<string, {usage?: Labels, disk?: Json}>} Measurements */

/** Keeps the returned measurements of the nodes that are shown up to date. @param {() => Item[]} shown @param {AbortSignal} signal @param {() => void} changed */
export function measureNodes(shown, signal, changed) {
  const kind = builtIn("nodes");
  /** A value that cannot be had is shown as not measured. @param {string} path */
  const read = (path) => request(path, { signal: AbortSignal.any([signal, AbortSignal.timeout(INTERVAL / 3)]) }).catch(() => undefined);
  /** @type {Measurements} */
  const measured = new Map();
  repeat(INTERVAL, signal, async () => {
    const [hasUsage, hasDisk] = await Promise.all([can("get", { ...kind, group: "metrics.k8s.io" }, ""), can("get", kind, "", "", "proxy")]);
    const measure = async (/** @type {Item} */ node) => {
      const { name } = node.metadata;
      const isUp = stateOf(node)?.text !== "NotReady";
      const [metrics, summary] = await Promise.all([
        isUp && hasUsage && read(`/apis/metrics.k8s.io/v1beta1/nodes/${name}`),
        isUp && hasDisk && read(`${pathOf(kind, node, "proxy")}/stats/summary`),
      ]);
      measured.set(name, { usage: metrics?.usage, disk: summary?.node?.fs });
      changed();
    };
    await Promise.all(shown().map(measure));
  });
  return measured;
}

/** @param {string} label @param {number} used @param {number} total @param {(value: number) => string} format */
function meter(label, used, total, format) {
  if (!(used >= 0 && total > 0)) return h("span", { class: "muted" }, total > 0 ? `${format(total)}, use not measured` : "not measured");
  const percent = Math.min(100, Math.round((100 * used) / total));
  const bar = h("div", { class: `bar ${fillTone(percent)}`, role: "meter", "aria-label": label, "aria-valuenow": percent }, h("div", { style: { width: `${percent}%` } }));
  return h("div", { class: "meter" }, h("div", {}, h("strong", {}, `${percent}%`), h("span", { class: "muted" }, `${format(used)} of ${format(total)}`)), bar);
}

/** @param {Item} node @param {Measurements | undefined} measured @returns {[string, Child][]} */
export function meters({ metadata, status }, measured) {
  const { usage, disk } = measured?.get(metadata.name) ?? {};
  return [
    ["CPU", meter("CPU", quantity(usage?.cpu), quantity(status?.capacity?.cpu), cores)],
    ["Memory", meter("Memory", quantity(usage?.memory), quantity(status?.capacity?.memory), bytes)],
    // Blocks that are reserved for root count as used, as they do for eviction.
    ["Disk", meter("Disk", disk?.capacityBytes - disk?.availableBytes, disk?.capacityBytes, bytes)],
  ];
}

/** @param {Item[]} nodes @param {Measurements | undefined} measured */
export function nodeTable(nodes, measured) {
  const row = (/** @type {Item} */ node) => {
    const { tone = "idle", text = "" } = stateOf(node) ?? {};
    return [h("a", { href: pageOf(builtIn("nodes"), node.metadata) }, node.metadata.name), state(tone, text), ...meters(node, measured).map(([, meter]) => meter)];
  };
  return table(["Node", "Status", "CPU", "Memory", "Disk"], nodes.map(row));
}
