// What can be done to an object, and which of it this user may do.

import { can } from "../lib/access.js";
import { mergePatch, request } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { plural } from "../lib/format.js";
import { builtIn, pathOf } from "../lib/kinds.js";
import { inNamespace, navigate } from "../lib/router.js";
import { confirmAction } from "./dialog.js";
import { drain, setUnschedulable } from "./drain.js";
import { historyKind, rollBack } from "./rollback.js";
import { notice } from "./states.js";

/** @typedef {{label: string, isDestructive?: boolean, run: (kind: Kind, object: Item) => unknown}} Action */

const ROLLING = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];
/** What else a deletion destroys; the user types the name of such an object. @type {Record<string, string>} */
const CONSEQUENCES = {
  namespaces: "Everything in the namespace is deleted with it, including the data of its volumes.",
  nodes: "The machine leaves the cluster, and its pods are deleted.",
  persistentvolumeclaims: "Unless its volume is retained, the data is deleted too.",
  persistentvolumes: "Unless the volume is retained, its data is deleted too.",
  "customresourcedefinitions.apiextensions.k8s.io": "Every object of this kind is deleted with it.",
};

/** @param {Kind} kind @param {Item} object */
async function scale(kind, object) {
  const path = pathOf(kind, object, "scale");
  const current = (await request(path).catch(() => object)).spec?.replicas ?? 0;
  const input = h("input", { type: "number", min: 0, max: 100_000, required: true, autofocus: true, value: current });
  const act = async () => {
    await mergePatch(path, { spec: { replicas: input.valueAsNumber } });
    return `Scaled ${object.metadata.name} to ${plural(input.valueAsNumber, "replica")}.`;
  };
  const owner = object.metadata.ownerReferences?.find(({ controller }) => controller);
  const warning = owner && notice("warn", `${owner.kind} ${owner.name} manages it and may change the number back.`);
  confirmAction({ title: `Scale ${object.metadata.name}`, verb: "Scale", act }, h("label", { class: "stacked" }, "Replicas", input), h("p", { class: "muted" }, "0 stops all pods."), warning);
}

/** @param {Kind} kind @param {Item} object */
function restart(kind, object) {
  const act = async () => {
    const annotations = { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() };
    await mergePatch(pathOf(kind, object), { spec: { template: { metadata: { annotations } } } });
    return `Restarting ${object.metadata.name}.`;
  };
  const strategy = (object.spec.strategy ?? object.spec.updateStrategy)?.type;
  const effect =
    strategy === "Recreate" ? "All pods stop before new ones start."
    : strategy === "OnDelete" ? "Its strategy is OnDelete, so each pod is replaced only when it is deleted."
    : "Its pods are replaced step by step, as in a rollout.";
  confirmAction({ title: `Restart ${object.metadata.name}?`, verb: "Restart", isDestructive: true, act }, h("p", {}, effect));
}

/** @param {Kind} kind @param {Item} object */
function remove(kind, object) {
  const { name, namespace = "", uid, ownerReferences } = object.metadata;
  const act = async () => {
    // The precondition protects another object that has taken the name meanwhile.
    await request(pathOf(kind, object), { method: "DELETE", body: { propagationPolicy: "Background", preconditions: { uid } } });
    navigate(kind.namespaced ? inNamespace(`/r/${kind.id}`, namespace) : `/r/${kind.id}`);
    return `Deleted ${kind.kind} ${name}.`;
  };
  const owner = ownerReferences?.find(({ controller }) => controller);
  const consequence = CONSEQUENCES[kind.id];
  const effect = consequence ?? (owner ? `${owner.kind} ${owner.name} manages it and may create a replacement.` : "The objects that it owns are deleted too.");
  const action = { title: `Delete ${kind.kind} ${name}?`, verb: "Delete", isDestructive: true, phrase: consequence && name, act };
  confirmAction(action, namespace && h("p", {}, "It is in the namespace ", h("strong", {}, namespace), "."), h("p", {}, effect, " This cannot be undone."));
}

/** @param {Kind} kind @param {Item} object @returns {Promise<Action[]>} */
export async function actionsOf(kind, object) {
  const { namespace, name } = object.metadata;
  const may = (/** @type {string} */ verb, subresource = "") => kind.verbs.includes(verb) && can(verb, kind, namespace, name, subresource);
  const mayPatch = await may("patch");
  const rolls = mayPatch && ROLLING.includes(kind.id) && !object.spec.paused;
  const isNode = mayPatch && kind.id === "nodes";
  /** @type {[boolean | Promise<boolean>, Action][]} */
  const all = [
    [kind.subresources.includes("scale") && may("patch", "scale"), { label: "Scale", run: scale }],
    [rolls, { label: "Restart", run: restart }],
    [rolls && can("list", historyKind(kind), namespace), { label: "Roll back", run: rollBack }],
    [isNode, { label: object.spec?.unschedulable ? "Uncordon" : "Cordon", run: setUnschedulable }],
    [isNode && (await can("list", builtIn("pods"), "")) && can("create", builtIn("pods"), "", "", "eviction"), { label: "Drain", run: drain }],
    [mayPatch, { label: "Edit", run: () => navigate("?tab=edit") }],
    [!object.metadata.deletionTimestamp && may("delete"), { label: "Delete", isDestructive: true, run: remove }],
  ];
  const allowed = await Promise.all(all.map(([isAllowed]) => isAllowed));
  return all.filter((_, index) => allowed[index]).map(([, action]) => action);
}
