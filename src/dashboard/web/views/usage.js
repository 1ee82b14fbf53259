// CPU and memory of a pod's containers over the last quarter of an hour, beside their requests and limits.

import { codeOf, request } from "../lib/api.js";
import { h, patch, repeat } from "../lib/dom.js";
import { bytes, cores, entries, quantity } from "../lib/format.js";
import { containersOf } from "../lib/health.js";
import { card, empty, failure, loading, notice } from "../parts/states.js";

const WINDOW = 15 * 60;
const INTERVAL = 5000;
/** A line is interrupted where samples are further apart, in seconds. */
const GAP = 100;

/** Time in seconds, cores (null at a container's first sample) and bytes. @typedef {[number, number | null, number]} Sample */

/**
 * @param {string} title @param {[number, number][]} points @param {{request: number, limit: number}} bounds
 * @param {(value: number) => string} format @param {number} floor the least height of the scale @param {number} now
 */
function chart(title, points, bounds, format, floor, now) {
  const marks = Object.entries(bounds).filter(([, value]) => value > 0);
  const values = points.map(([, value]) => value);
  const top = 1.1 * Math.max(floor, ...values, ...marks.map(([, value]) => value));
  const [x, y] = [(/** @type {number} */ time) => 100 - (100 * (now - time)) / WINDOW, (/** @type {number} */ value) => 100 - (100 * value) / top];
  /** @type {[number, number][][]} */
  const runs = [];
  points.forEach((point, index) => (index && point[0] - points[index - 1][0] < GAP ? runs[runs.length - 1].push(point) : runs.push([point])));
  const shapes = runs.map((run) => {
    // The first point is repeated, so that a single sample shows as a dot.
    const line = `M${[run[0], ...run].map(([time, value]) => `${x(time)} ${y(value)}`).join("L")}`;
    return [h("path", { class: "area", d: `${line}V100H${x(run[0][0])}Z` }), h("path", { class: "line", d: line })];
  });
  const levels = marks.map(([name, value]) => h("line", { class: name, x1: 0, x2: 100, y1: y(value), y2: y(value) }));
  const [current, peak] = values.length ? [format(values[values.length - 1]), format(Math.max(...values))] : ["–", "–"];
  const legend = Object.entries(bounds).map(([name, value]) => h("span", { class: value > 0 && `legend ${name}` }, value > 0 ? `${name} ${format(value)}` : `no ${name}`));
  return h(
    "figure",
    { class: "chart" },
    h("figcaption", {}, h("span", {}, `${title} `, h("strong", {}, current)), h("span", { class: "muted" }, `peak ${peak}`, legend)),
    h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title} over 15 minutes: now ${current}, peak ${peak}` }, shapes, levels),
    h("div", { class: "axis muted" }, ["15 min ago", "10", "5", "now"].map((text) => h("span", {}, text))),
  );
}

/** @param {Json} container @param {Sample[]} samples @param {number} now */
function containerCard({ name, resources }, samples, now) {
  const bounds = (/** @type {string} */ key) => ({ request: quantity(resources?.requests?.[key]), limit: quantity(resources?.limits?.[key]) });
  const cpu = samples.flatMap(([time, used]) => (used === null ? [] : [/** @type {[number, number]} */ ([time, used])]));
  const memory = samples.map(([time, , used]) => /** @type {[number, number]} */ ([time, used]));
  return card(name, h("div", { class: "side-by-side" }, chart("CPU", cpu, bounds("cpu"), cores, 0.01, now), chart("Memory", memory, bounds("memory"), bytes, 1 << 20, now)));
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
