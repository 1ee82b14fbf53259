// Whether the replacement of an evicted pod has another node to go to, as far as the nodes' state, taints, volumes and node selectors decide it.

import { query, request } from "./api.js";
import { entries } from "./format.js";
import { replicationOf } from "./health.js";
import { apiPath, builtIn } from "./kinds.js";
import { holds } from "./labels.js";

/** The most that Kubernetes supports. */
const NODES_MAX = 5000;

/** `claim` is missing where the cause is not a volume. @typedef {{cause: "volume" | "unreadable" | "selector" | "alone" | "unavailable" | "taint" | "combination", claim?: string}} Obstacle */

/** One term must match, with all its requirements; an empty term matches nothing. @param {Json} selector a NodeSelector, if any @param {Item} node */
function admits(selector, { metadata }) {
  const labels = new Map(Object.entries(metadata.labels ?? {}));
  return !selector || entries(selector.nodeSelectorTerms).some(({ matchExpressions, matchFields }) => {
    const results = [...entries(matchExpressions).map((one) => holds(one, labels.get(one.key))), ...entries(matchFields).map((one) => holds(one, metadata.name))];
    return results.length > 0 && results.every(Boolean);
  });
}

/** Undefined if they cannot be listed. @param {Item} node @returns {Promise<Item[] | undefined>} */
export async function otherNodes(node) {
  const list = await request(apiPath(builtIn("nodes")) + query({ limit: NODES_MAX })).catch(() => undefined);
  return list && entries(list.items).filter(({ metadata }) => metadata.name !== node.metadata.name);
}

/** The node selector that a claim's volume requires, if any. @param {string | undefined} namespace @param {string} claim */
async function affinityOf(namespace, claim) {
  const { volumeName } = (await request(apiPath(builtIn("persistentvolumeclaims"), namespace, claim))).spec;
  if (!volumeName) return undefined;
  const volume = await request(apiPath(builtIn("persistentvolumes"), "", volumeName));
  const { nodes, health } = replicationOf(volume);
  // A drain hands a volume with two current copies over to the other one.
  if (health?.tone === "good") return { nodeSelectorTerms: [{ matchFields: [{ key: "metadata.name", operator: "In", values: nodes }] }] };
  return volume.spec.nodeAffinity?.required;
}

/** @param {Item} node */
const isAvailable = ({ spec, status }) => !spec?.unschedulable && entries(status?.conditions).some(({ type, status }) => type === "Ready" && status === "True");

/** @param {Json[]} tolerations @param {Item} node */
function tolerates(tolerations, { spec }) {
  const covers = (/** @type {Json} */ { key, operator, value = "", effect }, /** @type {Json} */ taint) =>
    (!effect || effect === taint.effect) && (!key || key === taint.key) && (operator === "Exists" || value === (taint.value ?? ""));
  return entries(spec?.taints).every((taint) => taint.effect === "PreferNoSchedule" || tolerations.some((one) => covers(one, taint)));
}

/** @param {Item} pod @param {Item[] | undefined} others @returns {Promise<Obstacle | undefined>} */
export async function obstacleOf({ metadata, spec }, others) {
  /** @type {Obstacle | undefined} */
  let doubt;
  /** @type {(Obstacle & {allows: (node: Item) => boolean})[]} */
  const constraints = [];
  for (const claim of entries(spec.volumes).flatMap(({ persistentVolumeClaim }) => persistentVolumeClaim?.claimName ?? [])) {
    const affinity = await affinityOf(metadata.namespace, claim).catch(() => void (doubt ??= { cause: "unreadable", claim }));
    if (!affinity) continue;
    if (!others) doubt ??= { cause: "unreadable", claim };
    constraints.push({ cause: "volume", claim, allows: (node) => admits(affinity, node) });
  }
  const isSelected = (/** @type {Item} */ node) =>
    Object.entries(spec.nodeSelector ?? {}).every(([key, value]) => node.metadata.labels?.[key] === value) &&
    admits(spec.affinity?.nodeAffinity?.requiredDuringSchedulingIgnoredDuringExecution, node);
  constraints.push(
    { cause: "alone", allows: () => true },
    { cause: "selector", allows: isSelected },
    { cause: "unavailable", allows: isAvailable },
    { cause: "taint", allows: (node) => tolerates(entries(spec.tolerations), node) },
  );
  if (!others || others.some((node) => constraints.every(({ allows }) => allows(node)))) return doubt;
  return constraints.find(({ allows }) => !others.some(allows)) ?? { cause: "combination" };
}
