// The deleted pods of a namespace, a workload or a pod's name, and the logs that their nodes keep.

import { can } from "../lib/access.js";
import { codeOf, messageOf, query, request } from "../lib/api.js";
import { h, patch, repeat, throttle } from "../lib/dom.js";
import { duration, plural } from "../lib/format.js";
import { isUnsupported } from "../lib/history.js";
import { builtIn, pageOf } from "../lib/kinds.js";
import { toLine } from "../lib/log.js";
import { remember } from "../lib/router.js";
import { stream } from "../lib/streams.js";
import { card, checkbox, empty, failure, loading, notice, select, table } from "../parts/states.js";
import { LINES_MAX, Output, toolbarOf } from "./logs.js";

const WORKLOADS = ["deployments.apps", "replicasets.apps", "statefulsets.apps", "daemonsets.apps", "jobs.batch", "cronjobs.batch"];
/** Rows of the card below another view. */
const RECENT_MAX = 5;
/** Each list is a request to all nodes. */
const INTERVAL = 30_000;

/** @typedef {{name: string, restarts: number, exitCode: number | null, reason: string, hasPrevious: boolean}} Container */
/** @typedef {{name: string, uid: string, node: string, ageSeconds: number, containers: Container[]}} DeletedPod */
/** A subject whose object may be gone. @typedef {Visit & {kind: Kind, object: {metadata: {name: string, namespace?: string}}}} Origin */

/** @param {Kind} kind */
export const hasDeletedPods = ({ id }) => id === "pods" || id === "namespaces" || WORKLOADS.includes(id);

/** @param {Origin["object"]} object a namespace, or an object in one */
const namespaceOf = ({ metadata }) => metadata.namespace || metadata.name;

/** @param {Kind} kind @param {Origin["object"]} object */
export const mayReadDeleted = (kind, object) => can("get", builtIn("pods"), namespaceOf(object), kind.id === "pods" ? object.metadata.name : "", "log");

/** @param {Origin} subject */
const baseOf = ({ object }) => `/coracle/deleted-pods/${encodeURIComponent(namespaceOf(object))}`;

/** @param {Origin} subject @returns {Promise<{items: DeletedPod[], omitted: number, missingNodes: string[]}>} */
function list(subject) {
  const { kind, object, signal } = subject;
  const { name } = object.metadata;
  const selection = kind.id === "pods" ? `/${encodeURIComponent(name)}` : kind.namespaced ? query({ workload: `${kind.kind}/${name}` }) : "";
  return request(baseOf(subject) + selection, { signal });
}

/** @param {Origin} subject @param {Labels} [more] */
const tabOf = ({ kind, object }, more) => pageOf(kind, object.metadata, { tab: "deleted", ...more });

/** @param {Container[]} containers */
function exitOf(containers) {
  const failed = containers.find(({ exitCode }) => exitCode);
  const { exitCode, reason } = failed ?? containers[0] ?? {};
  return typeof exitCode === "number" ? `${reason} (${exitCode})` : "Unknown";
}

/** @param {Origin} subject @param {DeletedPod[]} pods */
function podTable(subject, pods) {
  const row = (/** @type {DeletedPod} */ { name, uid, node, ageSeconds, containers }) =>
    [h("a", { href: tabOf(subject, { pod: uid }) }, name), `${duration(ageSeconds)} ago`, exitOf(containers), String(containers.reduce((sum, { restarts }) => sum + restarts, 0)), node];
  return table(["Pod", "Deleted", "Exit", "Restarts", "Node"], pods.map(row));
}

/** @param {Origin} subject @param {DeletedPod} pod */
function logView(subject, { name, uid, node, ageSeconds, containers }) {
  const { parameters, signal } = subject;
  let container = parameters.get("container") ?? containers[0].name;
  let previous = parameters.has("previous");
  let reader = new AbortController();
  const output = new Output();
  const [status, problems] = [h("span", { class: "muted" }), h("div", { class: "slot" })];
  const draw = throttle(100, () => {
    output.draw();
    patch(status, output.count);
  });

  const read = async () => {
    reader.abort();
    const own = (reader = new AbortController());
    output.reset(false);
    patch(problems);
    draw();
    const path = `${baseOf(subject)}/${encodeURIComponent(name)}/log${query({ uid, node, container, previous, timestamps: true, tailLines: LINES_MAX })}`;
    try {
      await stream(path, "*/*", AbortSignal.any([signal, own.signal]), (lines) => {
        output.add(lines.map((raw) => ({ ...toLine(raw, ""), source: "", colour: 0 })));
        draw();
      });
    } catch (error) {
      if (!own.signal.aborted) patch(problems, notice("bad", messageOf(error)));
    }
  };

  /** @param {string} chosen @param {boolean} isPrevious */
  const choose = (chosen, isPrevious) => {
    [container, previous] = [chosen, isPrevious];
    remember({ container, previous: previous ? "1" : "" });
    read();
  };

  read();
  const chooser = containers.length > 1 && select("Container", containers.map((one) => [one.name, one.name]), container, (chosen) => choose(chosen, previous));
  const earlier = containers.some(({ hasPrevious }) => hasPrevious) && checkbox("Previous run", previous, (checked) => choose(container, checked));
  const heading = h("p", { class: "message" }, h("a", { href: tabOf(subject) }, "Deleted pods"), ` / ${name}, deleted ${duration(ageSeconds)} ago on ${node}. Exit: ${exitOf(containers)}`);
  return [heading, toolbarOf(output, name, draw, status, chooser, earlier), problems, output.element];
}

/** @param {Origin} subject */
export function deletedTab(subject) {
  const uid = subject.parameters.get("pod");
  const content = h("div", { class: uid ? "fill" : "stack" }, loading("deleted pods"));
  const settled = new AbortController();
  repeat(INTERVAL, AbortSignal.any([subject.signal, settled.signal]), async () => {
    try {
      const { items, omitted, missingNodes } = await list(subject);
      const pod = items.find((one) => one.uid === uid && one.containers.length);
      if (pod) {
        // The log of a deleted pod does not change.
        settled.abort();
        return content.replaceChildren(...logView(subject, pod));
      }
      patch(
        content,
        uid && notice("warn", "The logs of that pod were not found."),
        missingNodes.length > 0 && notice("warn", `These nodes did not respond, and may keep more: ${missingNodes.join(", ")}.`),
        items.length ? card("Deleted pods", podTable(subject, items)) : empty("No logs of deleted pods were found.", "A node keeps the logs of a deleted pod for up to a day."),
        omitted > 0 && notice("idle", `The list leaves out ${plural(omitted, "older pod")}.`),
      );
    } catch (error) {
      if (isUnsupported(error)) settled.abort();
      patch(content, codeOf(error) === 404 ? empty("No logs of deleted pods were found.", "Only a Coracle cluster keeps them, and only while their namespace exists.") : failure(error));
    }
  });
  return content;
}

/** Puts the latest deleted pods below a view, if there are any. The tab reports errors. @param {Origin} subject @param {HTMLElement} view */
function withCard(subject, view) {
  const both = h("div", { class: "stack" }, view);
  const append = async () => {
    if (!(await mayReadDeleted(subject.kind, subject.object))) return;
    const { items } = await list(subject).catch(() => ({ items: [] }));
    const more = items.length > RECENT_MAX && h("p", {}, h("a", { href: tabOf(subject) }, `All ${plural(items.length, "deleted pod")}`));
    if (items.length) both.append(card("Deleted pods", podTable(subject, items.slice(0, RECENT_MAX)), more));
  };
  append();
  return both;
}

/** @param {Subject} subject @param {HTMLElement} view */
export const withDeletedPods = (subject, view) => (WORKLOADS.includes(subject.kind.id) ? withCard(subject, view) : view);

/** The page of a pod or workload that does not exist, whose logs may remain. @param {Origin} subject @param {HTMLElement} absence */
export function remainsOf(subject, absence) {
  if (!subject.kind.namespaced || !hasDeletedPods(subject.kind)) return absence;
  return subject.parameters.get("tab") === "deleted" ? deletedTab(subject) : withCard(subject, absence);
}
