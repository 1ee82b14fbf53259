// The day of figures that the nodes of a Coracle cluster keep. Other clusters have none.

import { can } from "./access.js";
import { codeOf, request } from "./api.js";
import { repeat } from "./dom.js";
import { bytes } from "./format.js";

/** The resolution, in seconds. */
export const PERIOD = 300;
const INTERVAL = 30_000;
/** The periods that the figures in lists cover. The one in progress may have just begun. */
const RECENT_PERIODS = 3;

/** @typedef {{namespace: string} | {node: string}} Scope An empty name stands for all. */

/** @param {Scope} scope */
export function mayReadHistory(scope) {
  const metrics = { group: "metrics.k8s.io", plural: "node" in scope ? "nodes" : "pods", namespaced: !("node" in scope) };
  if (!("node" in scope)) return can("list", metrics, scope.namespace);
  return can(scope.node ? "get" : "list", metrics, "", scope.node);
}

/** Whether an error means that the cluster does not have the route. Another cluster refuses an unknown path. @param {unknown} error */
export const isUnsupported = (error) => [403, 404].includes(codeOf(error));

/**
 * Requests a path of Coracle's own again and again, until the cluster turns out not to have it.
 * @param {string} path @param {number} interval @param {AbortSignal} signal @param {(response: Json, error?: unknown) => unknown} changed
 */
export function pollOwn(path, interval, signal, changed) {
  const unsupported = new AbortController();
  repeat(interval, AbortSignal.any([signal, unsupported.signal]), async () => {
    const [response, error] = await request(path, { signal }).then((response) => [response], (error) => [undefined, error]);
    if (isUnsupported(error)) unsupported.abort();
    if (!signal.aborted) await changed(response, error);
  });
}

/**
 * Follows the figures of some objects, if the user may read them.
 * @param {Scope} scope @param {string[]} objects each `KIND` or `KIND/NAME` @param {number} periods
 * @param {AbortSignal} signal @param {(history: Day | undefined, error?: unknown) => unknown} changed
 */
export async function followHistory(scope, objects, periods, signal, changed) {
  if (!(await mayReadHistory(scope))) return;
  const [collection, name] = "node" in scope ? ["nodes", scope.node] : ["namespaces", scope.namespace];
  const parameters = new URLSearchParams([["periods", String(periods)], ...objects.map((object) => ["object", object])]);
  // A day is a hundred times as large as the recent figures, and changes little.
  const interval = periods > RECENT_PERIODS ? 2 * INTERVAL : INTERVAL;
  pollOwn(`/coracle/history/${collection}${name && `/${encodeURIComponent(name)}`}?${parameters}`, interval, signal, changed);
}

/** The measured periods of an object with their ages, the oldest first. @param {Day | undefined} history @param {string} kind @param {Pick<Metadata, "name" | "namespace">} metadata */
export function seriesOf(history, kind, { name, namespace = "" }) {
  const points = Object.entries(history?.series[namespace]?.[`${kind}/${name}`] ?? {});
  return points.map(([age, figures]) => ({ age: Number(age), ...figures })).sort((a, b) => b.age - a.age);
}

/** A figure with its number, which is negative if it was not measured. @typedef {{value: number, text: string, tone?: Tone}} Reading */

/** @type {Reading} */
const UNKNOWN = { value: -1, text: "–" };

/** @param {number} percent @returns {Tone} */
export const fillTone = (percent) => (percent >= 90 ? "bad" : percent >= 80 ? "warn" : "good");

/** The fill levels and error rates of the last quarter of an hour. */
export class Recent {
  /** Replaced by each response. Undefined before the first, and on a cluster without a history. @type {Day | undefined} */
  measured;

  /** @param {Scope} scope @param {string[]} kinds @param {AbortSignal} signal @param {() => void} changed */
  constructor(scope, kinds, signal, changed) {
    followHistory(scope, kinds, RECENT_PERIODS, signal, (history) => {
      // After a failure the columns stay, without values that would pass for current ones.
      this.measured = history ?? (this.measured && { series: {}, missingNodes: 0, isTruncated: false });
      changed();
    });
  }

  /** @param {string} kind @param {Metadata} metadata @returns {Reading} */
  fill(kind, metadata) {
    const { usedKib = 0, capacityKib = 0 } = seriesOf(this.measured, kind, metadata).at(-1) ?? {};
    if (!capacityKib) return UNKNOWN;
    const value = Math.round((100 * usedKib) / capacityKib);
    // Without a quota, a claim can hold more than its capacity.
    const text = kind === "Node" ? `${value}%` : `${bytes(1024 * usedKib)} of ${bytes(1024 * capacityKib)}`;
    return { value, text, tone: fillTone(value) === "good" ? undefined : fillTone(value) };
  }

  /** @param {Metadata} service @param {"requests" | "errors"} field */
  #sum(service, field) {
    return seriesOf(this.measured, "Service", service).reduce((sum, figures) => sum + (figures[field] ?? 0), 0);
  }

  /** @param {Metadata} service @returns {Reading} */
  requests(service) {
    const value = this.#sum(service, "requests");
    return value ? { value, text: value.toLocaleString("en") } : UNKNOWN;
  }

  /** @param {Metadata} service @returns {Reading} */
  errorRate(service) {
    const value = (100 * this.#sum(service, "errors")) / this.#sum(service, "requests");
    if (Number.isNaN(value)) return UNKNOWN;
    return { value, text: value > 0 && value < 1 ? "<1%" : `${Math.floor(value)}%`, tone: value >= 50 ? "bad" : value >= 5 ? "warn" : undefined };
  }
}

/** The further columns of lists. @type {{list: string, name: string, width?: number, read: (recent: Recent, row: Metadata) => Reading}[]} */
const COLUMNS = [
  { list: "persistentvolumeclaims", name: "Used", width: 17, read: (recent, row) => recent.fill("PersistentVolumeClaim", row) },
  { list: "nodes", name: "Disk", read: (recent, row) => recent.fill("Node", row) },
  { list: "services", name: "Errors", read: (recent, row) => recent.errorRate(row) },
  { list: "services", name: "Requests", read: (recent, row) => recent.requests(row) },
];

/** The columns that the history adds to a list, if any. @param {Kind} kind @param {string} namespace @param {AbortSignal} signal @param {() => void} changed @returns {Gauges[]} */
export function recentGauges(kind, namespace, signal, changed) {
  const columns = COLUMNS.filter(({ list }) => list === kind.id);
  if (!columns.length) return [];
  const recent = new Recent(kind.namespaced ? { namespace } : { node: "" }, [kind.kind], signal, changed);
  const fields = columns.map(({ name, width = 6, read }) => ({
    name,
    value: (/** @type {Item} */ row) => read(recent, row.metadata).value,
    text: (/** @type {Item} */ row) => read(recent, row.metadata).text,
    tone: (/** @type {Item} */ row) => read(recent, row.metadata).tone,
    width,
  }));
  return [Object.assign(recent, { fields })];
}
