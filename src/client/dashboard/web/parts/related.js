// The owners of an object, and the objects that depend on it.

import { listable } from "../lib/access.js";
import { query, request } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { age, selectorText } from "../lib/format.js";
import { podSelector, severity, stateOf, statusesOf } from "../lib/health.js";
import { allKinds, apiPath, builtIn, kindOf } from "../lib/kinds.js";
import { Live } from "../lib/live.js";
import { card, link, loading, state, substitute, table } from "./states.js";

const METADATA = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io,application/json";
/** Objects of one kind that are read in search of dependents. */
const READ_MAX = 2000;
const ROWS_MAX = 50;
const OWNERS_MAX = 5;
/** The dependents that Kubernetes' own controllers create, besides pods. @type {Record<string, string[]>} */
const DEPENDENTS = {
  "deployments.apps": ["replicasets.apps"],
  "statefulsets.apps": ["controllerrevisions.apps", "persistentvolumeclaims"],
  "daemonsets.apps": ["controllerrevisions.apps"],
  "cronjobs.batch": ["jobs.batch"],
  services: ["endpointslices.discovery.k8s.io"],
};

/** Its owners, then the controllers of its controller. @param {Item} object @returns {Promise<Owner[]>} */
export async function ownersOf({ metadata }) {
  const owners = [...(metadata.ownerReferences ?? [])];
  let owner = owners.find(({ controller }) => controller);
  while (owner && owners.length < OWNERS_MAX) {
    const kind = kindOf(owner);
    /** @type {Item | undefined} */
    const found = kind && (await request(apiPath(kind, metadata.namespace, owner.name)).catch(() => undefined));
    owner = found?.metadata.ownerReferences?.find(({ controller }) => controller);
    if (owner) owners.push(owner);
  }
  return owners;
}

/** The pods that a node runs or that an object selects. @param {Item} object @returns {import("../lib/live.js").Selection | undefined} */
export function podsOf(object) {
  const { name, namespace } = object.metadata;
  if (object.apiVersion === "v1" && object.kind === "Node") return { fields: `spec.nodeName=${name}`, max: READ_MAX };
  return podSelector(object) && { namespace, labels: selectorText(podSelector(object)), max: READ_MAX };
}

/** @param {number} count */
const more = (count) => count > ROWS_MAX && h("p", { class: "muted" }, `${count - ROWS_MAX} more are not shown.`);

/** @param {Live} live @param {boolean} isNode */
export function podCard(live, isNode) {
  const pods = live.list.map((pod) => ({ pod, status: stateOf(pod) }));
  pods.sort((a, b) => severity(a.status?.tone) - severity(b.status?.tone) || a.pod.metadata.name.localeCompare(b.pod.metadata.name));
  const rows = pods.slice(0, ROWS_MAX).map(({ pod, status }) => [
    link({ kind: "Pod", name: pod.metadata.name }, pod.metadata.namespace),
    status && state(status.tone, status.text),
    statusesOf(pod).reduce((sum, { restartCount }) => sum + restartCount, 0),
    isNode ? pod.metadata.namespace : link({ kind: "Node", name: pod.spec.nodeName }, undefined),
    age(pod.metadata.creationTimestamp),
  ]);
  const none = h("p", { class: "muted" }, isNode ? "No pod runs on this node." : "No pod matches its selector.");
  return card("Pods", substitute(live, "pods", none) ?? table(["Pod", "Status", "Restarts", isNode ? "Namespace" : "Node", "Age"], rows), more(pods.length));
}

/** Returns a function that renders the card. @param {Subject} subject @param {() => void} changed */
export function followDependents({ kind, object, signal }, changed) {
  const { namespace, uid } = object.metadata;
  const isOwned = (/** @type {Item} */ item) => item.metadata.ownerReferences?.some((owner) => owner.uid === uid);
  const followed = (DEPENDENTS[kind.id] ?? []).map((id) => new Live(builtIn(id), { namespace, max: READ_MAX }, signal, changed));
  /** @type {Item[]} */
  const found = [];
  let search = "";
  // The API has no index of owners, so every kind is listed.
  const searchAll = async () => {
    search = "running";
    changed();
    const candidates = allKinds().filter((other) => other.verbs.includes("watch") && other.plural !== "events" && (other.namespaced || !namespace));
    const read = async (/** @type {Kind} */ other) => {
      const list = await request(apiPath(other, namespace) + query({ limit: READ_MAX }), { accept: METADATA, signal }).catch(() => ({}));
      found.push(...(list.items ?? []).filter(isOwned).map((/** @type {Item} */ { metadata }) => ({ apiVersion: other.apiVersion, kind: other.kind, metadata, isPartial: true })));
    };
    const queue = (await listable(candidates, namespace ?? "")).filter(({ id }) => !DEPENDENTS[kind.id]?.includes(id)).values();
    // Three at a time leave connections for the rest of the page.
    await Promise.all([1, 2, 3].map(async () => {
      for (const other of queue) await read(other);
    }));
    search = "done";
    changed();
  };
  if (kind.group.includes(".") && !kind.group.endsWith(".k8s.io")) searchAll();
  return () => {
    const all = [...followed.flatMap((live) => live.list.filter(isOwned)), ...found];
    all.sort((a, b) => a.kind.localeCompare(b.kind) || b.metadata.creationTimestamp.localeCompare(a.metadata.creationTimestamp));
    const rows = all.slice(0, ROWS_MAX).map((item) => {
      const status = item.isPartial ? undefined : stateOf(item);
      return [item.kind, link({ ...item, name: item.metadata.name }, item.metadata.namespace), status && state(status.tone, status.text), age(item.metadata.creationTimestamp)];
    });
    return card(
      "Dependents",
      rows.length > 0 && table(["Kind", "Name", "Status", "Age"], rows),
      more(all.length),
      search === "running" && loading("dependents"),
      search === "done" && !rows.length && h("p", { class: "muted" }, "It owns no object that you can list."),
      !search && h("p", {}, h("button", { onclick: searchAll }, "Search all kinds")),
    );
  };
}
