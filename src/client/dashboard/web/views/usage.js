// CPU and memory of a pod's containers over the last quarter of an hour, beside their requests and limits.

import { codeOf, request } from "../lib/api.js";
import { h, patch, repeat } from "../lib/dom.js";
import { bytes, cores, entries, quantity } from "../lib/format.js";
import { containersOf } from "../lib/health.js";
import { lineChart } from "../parts/chart.js";
import { card, empty, failure, loading, notice } from "../parts/states.js";

const WINDOW = 15 * 60;
const INTERVAL = 5000;
/** A line is interrupted where samples are further apart, in seconds. */
const GAP = 100;

/** Time in seconds, cores (null at a container's first sample) and bytes. @typedef {[number, number | null, number]} Sample */

/** @param {Json} container @param {Sample[]} samples @param {number} now */
function containerCard({ name, resources }, samples, now) {
  const bounds = (/** @type {string} */ key) => ({ request: quantity(resources?.requests?.[key]), limit: quantity(resources?.limits?.[key]) });
  const cpu = samples.flatMap(([time, used]) => (used === null ? [] : [/** @type {[number, number]} */ ([time, used])]));
  const memory = samples.map(([time, , used]) => /** @type {[number, number]} */ ([time, used]));
  const span = { now, seconds: WINDOW, gap: GAP, name: "15 minutes", ticks: ["15 min ago", "10", "5", "now"] };
  const charts = [
    lineChart("CPU", cpu, span, { format: cores, floor: 0.01, bounds: bounds("cpu") }),
    lineChart("Memory", memory, span, { format: bytes, floor: 1 << 20, bounds: bounds("memory") }),
  ];
  return card(name, h("div", { class: "side-by-side" }, charts));
}

/** @param {Subject} subject */
export function usageTab(subject) {
  const { name, namespace, creationTimestamp } = subject.object.metadata;
  const content = h("div", { class: "stack" }, loading("measurements"));
  /** By container. @type {Map<string, Sample[]>} */
  let series = new Map();
  repeat(INTERVAL, subject.signal, async () => {
    /** @type {Json} */
    let metrics = {};
    try {
      metrics = await request(`/apis/metrics.k8s.io/v1beta1/namespaces/${namespace}/pods/${name}?history=true`, { signal: subject.signal });
    } catch (error) {
      if (codeOf(error) !== 404 && !series.size) return patch(content, failure(error));
    }
    if (metrics.history) series = new Map(Object.entries(metrics.history));
    // Other clusters ignore the parameter and return the current values.
    for (const { name, usage } of entries(metrics.containers)) {
      const time = Date.parse(metrics.timestamp) / 1000;
      const earlier = (series.get(name) ?? []).filter(([then]) => then < time && then > time - WINDOW);
      series.set(name, [...earlier, [time, quantity(usage.cpu), quantity(usage.memory)]]);
    }
    // The node's clock places the samples while they are fresh. Older ones belong to an earlier pod of this name.
    const newest = Math.max(0, ...[...series.values()].map((samples) => samples.at(-1)?.[0] ?? 0));
    const now = subject.object.status?.containerStatuses?.some((/** @type {Json} */ { state }) => state?.running) ? newest : Math.max(newest, Date.now() / 1000);
    const since = Math.max(now - WINDOW, Date.parse(creationTimestamp) / 1000);
    const cards = containersOf(subject.object).flatMap((container) => {
      const samples = (series.get(container.name) ?? []).filter(([time]) => time >= since);
      return samples.length ? [containerCard(container, samples, now)] : [];
    });
    const none = empty("This pod has not been measured.", "Running containers are measured every 15 seconds. Clusters other than Coracle need metrics-server.");
    patch(content, metrics.containers && notice("idle", "This cluster keeps no history, so the charts begin when this view is opened."), cards.length ? cards : none);
  });
  return content;
}
