// The last day of an application or a node, with its restarts and rollouts marked.

import { idOf, referenceTo } from "../lib/diagnosis.js";
import { h, patch } from "../lib/dom.js";
import { bytes, cores, entries, plural, quantity } from "../lib/format.js";
import { followHistory, isUnsupported, PERIOD, seriesOf } from "../lib/history.js";
import { lineChart, requestChart } from "../parts/chart.js";
import { followApplications, gapNotices } from "../parts/picture.js";
import { rolloutsOf } from "../parts/rollback.js";
import { card, empty, failure, link, loading, notice } from "../parts/states.js";

/** The charts cover the shortest of these spans that holds all figures. */
const HOURS = [1, 4, 12, 24];
const OBJECTS_MAX = 24;
/** Times that are listed for one kind of mark, the latest first. */
const TIMES_MAX = 4;

/**
 * @typedef {import("../parts/chart.js").Span} Span
 * @typedef {import("../parts/chart.js").Mark} Mark
 * @typedef {ReturnType<typeof seriesOf>} Series
 */

/** @param {number} time */
const clock = (time) => new Date(1000 * time).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });

/** @param {Series[]} all @param {number} now @returns {Span} */
function spanOf(all, now) {
  const oldest = Math.max(0, ...all.map((series) => series[0]?.age ?? 0));
  const hours = HOURS.find((hours) => oldest * PERIOD < hours * 3600) ?? 24;
  const seconds = hours * 3600;
  const ticks = [...[4, 3, 2, 1].map((quarters) => clock(now - (quarters * seconds) / 4)), "now"];
  return { now, seconds, gap: 1.5 * PERIOD, name: plural(hours, "hour"), ticks };
}

/** The charts of the figures that an object has. @param {Item} object @param {Series} series @param {Span} span @param {Mark[]} marks */
function charts({ kind, status }, series, span, marks) {
  const has = (/** @type {keyof Figures} */ field) => series.some((figures) => figures[field]);
  /** @param {keyof Figures} field @returns {import("../parts/chart.js").Point[]} */
  const points = (field, factor = 1) => series.map((figures) => [span.now - figures.age * PERIOD, (figures[field] ?? 0) * factor]);
  const capacity = (/** @type {string} */ resource) => (kind === "Node" ? { capacity: quantity(status?.capacity?.[resource]) } : undefined);
  const space = { format: bytes, floor: 1 << 20, bounds: { capacity: 1024 * (series.at(-1)?.capacityKib ?? 0) }, marks };
  const runs = has("memoryKib") || has("microcores") || has("restarts");
  return [
    runs && lineChart("CPU", points("microcores", 1e-6), span, { format: cores, floor: 0.01, bounds: capacity("cpu"), marks }),
    runs && lineChart("Memory", points("memoryKib", 1024), span, { format: bytes, floor: 1 << 20, bounds: capacity("memory"), marks }),
    has("capacityKib") && lineChart(kind === "Node" ? "Disk" : "Used", points("usedKib", 1024), span, space),
    has("requests") && requestChart(points("requests"), points("errors"), PERIOD, span, marks),
  ];
}

/** The legend of one kind of mark, with the times as text. @param {Mark["kind"]} kind @param {number} count @param {Mark[]} marks */
function legend(kind, count, marks) {
  const times = [...new Set(marks.map(({ time }) => time).sort((a, b) => b - a).map(clock))];
  const text = `${plural(count, kind)} ${kind === "restart" ? "around" : "at"} ${times.slice(0, TIMES_MAX).join(", ")}${times.length > TIMES_MAX ? " and earlier" : ""}`;
  return count > 0 && h("span", { class: `legend ${kind}` }, text);
}

/** @param {Item[]} objects @param {Day} history @param {Map<string, number[]>} rollouts times by the UID of the workload */
function cards(objects, history, rollouts) {
  const measured = objects.map((object) => ({ object, series: seriesOf(history, object.kind, object.metadata) })).filter(({ series }) => series.length);
  const span = spanOf(measured.map(({ series }) => series), Date.now() / 1000);
  /** @param {number[]} times @returns {Mark[]} */
  const rolloutMarks = (times) => times.filter((time) => time > span.now - span.seconds).map((time) => ({ time: Math.min(time, span.now), kind: "rollout" }));
  return measured.map(({ object, series }) => {
    /** @type {Mark[]} */
    const restarts = series.filter(({ restarts }) => restarts).map(({ age }) => ({ time: span.now - age * PERIOD, kind: "restart" }));
    // Any rollout of an application may explain the errors of its Services.
    const changes = rolloutMarks(object.kind === "Service" ? [...rollouts.values()].flat() : (rollouts.get(object.metadata.uid) ?? []));
    const count = series.reduce((sum, { restarts = 0 }) => sum + restarts, 0);
    return card(
      h("span", {}, link({ ...object, name: object.metadata.name }, object.metadata.namespace), " ", h("span", { class: "muted" }, object.kind)),
      h("div", { class: "side-by-side" }, charts(object, series, span, [...changes, ...restarts])),
      count + changes.length > 0 && h("p", { class: "marks muted" }, legend("restart", count, restarts), legend("rollout", changes.length, changes)),
    );
  });
}

/** @param {Element} content @param {Item[]} objects @param {import("../lib/history.js").Scope} scope @param {AbortSignal} signal @param {Child} notices */
function follow(content, objects, scope, signal, notices) {
  const shown = objects.slice(0, OBJECTS_MAX);
  const names = "node" in scope ? [] : shown.map(({ kind, metadata }) => `${kind}/${metadata.name}`);
  followHistory(scope, names, (24 * 3600) / PERIOD, signal, async (history, error) => {
    if (isUnsupported(error)) return patch(content, empty("This cluster keeps no history.", "It is not a Coracle cluster."));
    if (!history) return patch(content, failure(error));
    const rollouts = new Map(await Promise.all(shown.map(async (object) => /** @type {const} */ ([object.metadata.uid, await rolloutsOf(object, signal)]))));
    if (signal.aborted) return;
    const all = cards(shown, history, rollouts);
    const warnings = [
      history.missingNodes > 0 && notice("warn", `The figures of ${plural(history.missingNodes, "node")} are missing. A node supplies none while it is unreachable.`),
      history.isTruncated && notice("warn", "There are too many figures, so some are missing."),
      shown.length < objects.length && notice("idle", `${objects.length - shown.length} more objects are not drawn. Each comes first on its own page.`),
    ];
    const none = empty("Nothing has been measured in the last day.", "Running pods, their claims and the requests through the ingress are measured every 15 seconds.");
    patch(content, h("div", { class: "slot" }, notices, warnings), all.length ? all : none);
  });
}

/** The workloads, Services and claims of an application, beginning with the given one. @param {import("../lib/graph.js").Application} application @param {string} uid */
function measuredObjects({ vertices, namespace }, uid) {
  const isBarePod = (/** @type {Item} */ { metadata }) => !entries(metadata.ownerReferences).some(({ controller, kind }) => controller && kind !== "Node");
  const objects = ["service", "workload", "pod", "volume"].flatMap((wanted) => vertices.flatMap(({ column, object }) => (column === wanted && object) || []));
  const own = objects.filter((object) => object.metadata.namespace === namespace && (object.kind !== "Pod" || isBarePod(object)));
  return own.sort((a, b) => Number(b.metadata.uid === uid) - Number(a.metadata.uid === uid));
}

/** @param {Subject} subject */
export function historyTab({ kind, object, parameters, signal }) {
  const { name, namespace = "", uid } = object.metadata;
  const content = h("div", { class: "stack" }, loading("the history"));
  if (!kind.namespaced) {
    follow(content, [object], { node: name }, signal, null);
    return content;
  }
  /** What the charts are about; they are requested again when it changes. @type {string | undefined} */
  let followed;
  let replaced = new AbortController();
  followApplications({ namespace, parameters, signal }, (all, gaps) => {
    const application = all.find(({ members }) => members.has(idOf(referenceTo(object))));
    const objects = application ? measuredObjects(application, uid) : [object];
    // A new generation may be a rollout. Its progress is not part of the key, because each request goes to all nodes.
    const key = objects.map(({ metadata, status }) => `${metadata.uid} ${status?.observedGeneration}`).join();
    if (key === followed) return;
    followed = key;
    replaced.abort();
    replaced = new AbortController();
    follow(content, objects.length ? objects : [object], { namespace }, AbortSignal.any([signal, replaced.signal]), gapNotices(gaps));
  });
  return content;
}
