// Charts over time. Everything that a chart shows at a glance is also in its caption and its label.

import { h } from "../lib/dom.js";

/**
 * Times are in seconds. A line is interrupted where points are `gap` or more apart, and `ticks` label the axis at even distances.
 * @typedef {{now: number, seconds: number, gap: number, name: string, ticks: string[]}} Span
 * @typedef {[time: number, value: number]} Point
 * @typedef {{time: number, kind: "restart" | "rollout"}} Mark
 */

/** @param {Span} span @param {number} time */
const toX = ({ now, seconds }, time) => Number((100 - (100 * (now - time)) / seconds).toFixed(2));
/** @param {number} top @param {number} value */
const toY = (top, value) => Number((100 - (100 * value) / top).toFixed(2));

/** @param {Span} span @param {Child[]} caption @param {string} label @param {Child[]} shapes @param {Mark[]} marks */
function figure(span, caption, label, shapes, marks) {
  const lines = marks.map(({ time, kind }) => h("line", { class: kind, x1: toX(span, time), x2: toX(span, time), y1: 0, y2: kind === "restart" ? 8 : 100 }));
  return h(
    "figure",
    { class: "chart" },
    h("figcaption", {}, caption),
    h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label }, shapes, lines),
    h("div", { class: "axis muted" }, span.ticks.map((text) => h("span", {}, text))),
  );
}

/**
 * A quantity with its current value and its peak. `bounds` are levels by name, and `floor` is the least height of the scale.
 * @param {string} title @param {Point[]} points in the order of time @param {Span} span
 * @param {{format: (value: number) => string, floor: number, bounds?: Record<string, number>, marks?: Mark[]}} options
 */
export function lineChart(title, points, span, { format, floor, bounds = {}, marks = [] }) {
  const known = Object.entries(bounds).filter(([, value]) => value > 0);
  const values = points.map(([, value]) => value);
  const top = 1.1 * Math.max(floor, ...values, ...known.map(([, value]) => value));
  /** @type {Point[][]} */
  const runs = [];
  points.forEach((point, index) => (index && point[0] - points[index - 1][0] < span.gap ? runs[runs.length - 1].push(point) : runs.push([point])));
  const shapes = runs.map((run) => {
    // The first point is repeated, so that a single sample shows as a dot.
    const line = `M${[run[0], ...run].map(([time, value]) => `${toX(span, time)} ${toY(top, value)}`).join("L")}`;
    return [h("path", { class: "area", d: `${line}V100H${toX(span, run[0][0])}Z` }), h("path", { class: "line", d: line })];
  });
  const levels = known.map(([name, value]) => h("line", { class: name, x1: 0, x2: 100, y1: toY(top, value), y2: toY(top, value) }));
  const [lastTime = -Infinity, last = 0] = points.at(-1) ?? [];
  const current = span.now - lastTime < span.gap ? format(last) : "–";
  const peak = values.length ? format(Math.max(...values)) : "–";
  const legend = Object.entries(bounds).map(([name, value]) => h("span", { class: value > 0 && `legend ${name}` }, value > 0 ? `${name} ${format(value)}` : `no ${name}`));
  const caption = [h("span", {}, `${title} `, h("strong", {}, current)), h("span", { class: "muted" }, `peak ${peak}`, legend)];
  return figure(span, caption, `${title} over ${span.name}: now ${current}, peak ${peak}`, [shapes, levels], marks);
}

/**
 * Counts of requests in intervals around their points, with the failed ones in front.
 * @param {Point[]} requests @param {Point[]} errors @param {number} interval in seconds @param {Span} span @param {Mark[]} marks
 */
export function requestChart(requests, errors, interval, span, marks) {
  const peak = Math.max(1, ...requests.map(([, count]) => count));
  const bar = (/** @type {Point} */ [time, count]) => {
    // A single error among many requests must remain visible.
    const y = Math.min(98, toY(1.1 * peak, count));
    return `M${toX(span, time - interval / 2)} 100V${y}H${toX(span, Math.min(span.now, time + interval / 2))}V100Z`;
  };
  const bars = (/** @type {string} */ name, /** @type {Point[]} */ points) => h("path", { class: name, d: points.filter(([, count]) => count > 0).map(bar).join("") });
  const [all, failed] = [requests, errors].map((points) => points.reduce((sum, [, count]) => sum + count, 0).toLocaleString("en"));
  const notes = [`peak ${peak.toLocaleString("en")} in ${interval / 60} min`, h("span", { class: "legend failed" }, `${failed} failed`)];
  const caption = [h("span", {}, "Requests ", h("strong", {}, all)), h("span", { class: "muted" }, notes)];
  return figure(span, caption, `Requests over ${span.name}: ${all}, of which ${failed} failed`, [bars("requests", requests), bars("failed", errors)], marks);
}
