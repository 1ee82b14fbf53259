// An application as boxes in columns, joined by lines. Everything that the lines show is also in the text.

import { Diagnosis, idOf, referenceTo } from "../lib/diagnosis.js";
import { h, own, patch, throttle } from "../lib/dom.js";
import { applications, SOURCES } from "../lib/graph.js";
import { findKind, kindOf, pageOf } from "../lib/kinds.js";
import { Live } from "../lib/live.js";
import { findingList } from "./findings.js";
import { notice } from "./states.js";

/** @typedef {import("../lib/graph.js").Application} Application */
/** @typedef {import("../lib/graph.js").Vertex} Vertex */
/** @typedef {import("../lib/history.js").Recent} Recent */

const COLUMNS = [
  { title: "Routes", holds: ["route"] },
  { title: "Services", holds: ["service"] },
  { title: "Workloads", holds: ["workload", "autoscaler"] },
  { title: "Pods", holds: ["pod"] },
  { title: "Volumes and nodes", holds: ["volume", "node"] },
];
/** Objects of one kind that are read for the pictures. */
const OBJECTS_MAX = 2000;
const VERTICES_MAX = 200;
const CALLS_MAX = 24;

/**
 * Follows the objects of a namespace and their diagnosis. `gaps` are the kinds that could not be read completely.
 * @param {Visit} visit @param {(all: Application[], gaps: {kind: Kind, live: Live}[], diagnosis: Diagnosis, objects: Item[]) => void} changed
 */
export function followApplications({ namespace, signal }, changed) {
  /** It begins after the first lists, so that its first report covers them. @type {Diagnosis | undefined} */
  let diagnosis;
  /** By ID: what an edit changes, and how many diagnoses had begun before it. @type {Map<string, {object: Item, revision: string, round: number}>} */
  let edits = new Map();
  /** @param {Item} object */
  const editOf = (object) => {
    const id = idOf(referenceTo(object));
    const [last, { uid, generation, labels }] = [edits.get(id), object.metadata];
    const revision = last?.object === object ? last.revision : JSON.stringify([uid, generation ?? object.spec, labels]);
    if (last?.revision !== revision) diagnosis?.refresh();
    return /** @type {const} */ ([id, { object, revision, round: last?.revision === revision ? last.round : (diagnosis?.rounds.begun ?? 0) }]);
  };
  const update = throttle(300, () => {
    if (signal.aborted || !sources.every(({ live }) => live.isSettled)) return;
    const gaps = sources.filter(({ live }) => live.error || live.isTruncated);
    const known = new Set(sources.filter((source) => !gaps.includes(source)).map(({ kind }) => kind.kind));
    const objects = sources.flatMap(({ live }) => live.list);
    edits = new Map(objects.map(editOf));
    const { report, rounds } = (diagnosis ??= new Diagnosis(namespace, signal, update));
    const unjudged = new Set([...edits].filter(([, { round }]) => round >= rounds.reported).map(([id]) => id));
    changed(applications(objects, known, report, unjudged), gaps, diagnosis, objects);
  });
  const objectsChanged = () => {
    diagnosis?.refresh();
    update();
  };
  const sources = SOURCES.flatMap((id) => findKind(id) ?? []).map((kind) => ({ kind, live: new Live(kind, { namespace, max: OBJECTS_MAX }, signal, objectsChanged) }));
}

/** @param {{kind: Kind, live: Live}[]} gaps */
export function gapNotices(gaps) {
  const titles = (/** @type {boolean} */ isTruncated) => gaps.filter(({ live }) => live.isTruncated === isTruncated).map(({ kind }) => kind.title).join(", ");
  return [
    titles(true) && notice("warn", `There are more than ${OBJECTS_MAX} ${titles(true)}, so the pictures are incomplete. A single namespace may have fewer.`),
    titles(false) && notice("idle", `Not shown, because you cannot list them: ${titles(false)}.`),
  ];
}

/** The error rate of a Service, or the fill level of a claim. @param {Item} object @param {Recent} recent */
function gauge({ kind, metadata }, recent) {
  const { value, text, tone } = kind === "Service" ? recent.errorRate(metadata) : recent.fill(kind, metadata);
  return value >= 0 && h("span", { class: `gauge ${tone ?? "muted"}` }, `${text} ${kind === "Service" ? "errors" : "used"}`);
}

/** @param {Vertex} vertex @param {boolean} isCurrent @param {Recent} recent */
function box({ key, label, name, note, tone, object, isMissing, isCause }, isCurrent, recent) {
  const kind = object && kindOf(object);
  const content = [h("span", { class: "label" }, label), h("span", { class: "name" }, name), note && h("span", { class: `state ${tone}` }, note), object && gauge(object, recent)];
  const attributes = { class: `box ${tone}${isCause ? " cause" : ""}${isMissing ? " missing" : ""}`, "aria-current": isCurrent && "true", title: [object?.metadata.name ?? name, note].join("\n") };
  return h("li", { "data-vertex": key }, h(kind ? "a" : "div", { ...attributes, href: kind && pageOf(kind, object.metadata) }, content));
}

/**
 * The Services that an application calls, each in the colour of the application behind it.
 * @param {import("../lib/calls.js").Call[]} calls @param {Application} caller @param {Application[]} all @param {Recent} recent
 */
export function callList(calls, caller, all, recent) {
  const boxes = calls.slice(0, CALLS_MAX).map(({ service, ports }) => {
    const { name, namespace } = service.metadata;
    const key = idOf(referenceTo(service));
    const called = all.find(({ members }) => members.has(key));
    // The verdict on the caller's own application says nothing about one of its Services.
    const { tone = "idle", text = "" } = called && called !== caller ? called.verdict : {};
    const label = namespace === caller.namespace ? "Service" : `Service in ${namespace}`;
    const note = [`port ${ports.join(", ")}`, text].filter(Boolean).join(" · ");
    return box({ key, column: "service", label, name, note, tone, object: service }, false, recent);
  });
  const more = calls.length > CALLS_MAX && h("p", { class: "muted" }, `${calls.length - CALLS_MAX} more are not drawn.`);
  return calls.length > 0 && h("div", { class: "calls" }, h("h3", {}, "Calls"), h("ul", { class: "tiles", "aria-label": "Calls" }, boxes), more);
}

export class Picture {
  #columns = h("div", { class: "columns" });
  #lines = h("svg", { "aria-hidden": "true" });
  #problems = h("div", { class: "problems" });
  /** @type {Application["edges"]} */
  #edges = [];
  element = own(h("div", {}, h("div", { class: "picture" }, this.#lines, this.#columns), this.#problems));

  constructor() {
    new ResizeObserver(() => this.#drawLines()).observe(this.#columns);
  }

  /** @param {Application} application @param {Recent} recent @param {string} [current] the UID of the object to highlight */
  update({ vertices, edges, findings }, recent, current) {
    // An autoscaler stands below its workload.
    const scaled = new Map(edges.filter(({ to }) => to.column === "autoscaler").map(({ from, to }) => [to.key, from.key]));
    const shown = vertices.slice(0, VERTICES_MAX);
    const column = (/** @type {typeof COLUMNS[0]} */ { title, holds }) => {
      const held = holds.flatMap((name) => shown.filter(({ column }) => column === name));
      const boxes = [...Map.groupBy(held, ({ key }) => scaled.get(key) ?? key).values()].flat();
      return h("ul", { "aria-label": title }, boxes.map((vertex) => box(vertex, Boolean(current) && vertex.object?.metadata.uid === current, recent)));
    };
    patch(this.#columns, COLUMNS.map(column));
    patch(this.#problems, findingList(findings), shown.length < vertices.length && notice("idle", `${vertices.length - shown.length} more objects are not drawn.`));
    this.#edges = edges;
    this.#drawLines();
  }

  #drawLines() {
    const origin = this.#columns.getBoundingClientRect();
    const places = new Map([...this.#columns.querySelectorAll("li")].map((item) => [item.dataset.vertex, item.getBoundingClientRect()]));
    const lines = this.#edges.map(({ from, to, tone }) => {
      const [start, end] = [places.get(from.key), places.get(to.key)];
      if (!start || !end) return null;
      if (to.column === "autoscaler") return h("path", { d: `M${start.left + start.width / 2 - origin.left} ${start.bottom - origin.top}V${end.top - origin.top}` });
      if (end.left <= start.right) return null;
      const [x1, y1] = [start.right - origin.left, start.top + start.height / 2 - origin.top];
      const [x2, y2] = [end.left - origin.left, end.top + end.height / 2 - origin.top];
      const [x, y] = [(x1 + x2) / 2, (y1 + y2) / 2];
      const mark = tone && [h("circle", { class: tone, cx: x, cy: y, r: 9 }), h("path", { class: "cross", d: `M${x - 3.5} ${y - 3.5}l7 7m0 -7l-7 7` })];
      return [h("path", { class: tone, d: `M${x1} ${y1}C${x} ${y1} ${x} ${y2} ${x2} ${y2}` }), mark];
    });
    patch(this.#lines, lines);
  }
}
