// What can be done to an object, and which of it this user may do.

import { can } from "../lib/access.js";
import { codeOf, request } from "../lib/api.js";
import { createObject, deleteObject, patchObject, randomSuffix, SELF_RENEWING, verify } from "../lib/changes.js";
import { h } from "../lib/dom.js";
import { entries, plural } from "../lib/format.js";
import { apiPath, builtIn, pageOf, pathOf } from "../lib/kinds.js";
import { inNamespace, navigate } from "../lib/router.js";
import { confirmAction } from "./dialog.js";
import { controllerOf, drain, setUnschedulable } from "./drain.js";
import { historyKind, rollBack } from "./rollback.js";
import { notice } from "./states.js";

/** @typedef {{label: string, isDestructive?: boolean, run: (kind: Kind, object: Item) => unknown}} Action */

export const ROLLING = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];
/** What else a deletion destroys; the user types the name of such an object. @type {Record<string, string>} */
export const CONSEQUENCES = {
  namespaces: "Everything in the namespace is deleted with it, including the data of its volumes.",
  nodes: "The machine leaves the cluster, and its pods are deleted.",
  persistentvolumeclaims: "Unless its volume is retained, the data is deleted too.",
  persistentvolumes: "Unless the volume is retained, its data is deleted too.",
  "customresourcedefinitions.apiextensions.k8s.io": "Every object of this kind is deleted with it.",
};

/** @param {Kind} kind @param {Item} object */
async function scale(kind, object) {
  const shown = await request(pathOf(kind, object, "scale")).then((scale) => (scale.metadata.uid === object.metadata.uid ? scale : object), () => object);
  const premise = (/** @type {Item} */ { spec }) => ({ replicas: spec?.replicas ?? 0 });
  const input = h("input", { type: "number", min: 0, max: 100_000, required: true, autofocus: true, value: premise(shown).replicas });
  const act = async () => {
    const replicas = input.valueAsNumber;
    await patchObject({ kind, shown, premise, subresource: "scale" }, { spec: { replicas } });
    return `Scaled ${object.metadata.name} to ${plural(replicas, "replica")}.`;
  };
  const owner = controllerOf(object);
  const warning = owner && notice("warn", `${owner.kind} ${owner.name} manages it and may change the number back.`);
  confirmAction({ title: `Scale ${object.metadata.name}`, verb: "Scale", act }, h("label", { class: "stacked" }, "Replicas", input), h("p", { class: "muted" }, "0 stops all pods."), warning);
}

/** @param {import("../lib/changes.js").Target} target */
export function restartPods(target) {
  const annotations = { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() };
  return patchObject(target, { spec: { template: { metadata: { annotations } } } });
}

/** The names of a CronJob's unfinished Jobs. Its status, which omits those that kubectl has created, serves if the user may not list Jobs. @param {Item} cronJob */
async function activeRuns({ metadata: { namespace, uid }, status }) {
  const list = await request(apiPath(builtIn("jobs.batch"), namespace)).catch((error) => (codeOf(error) === 403 ? null : Promise.reject(error)));
  if (!list) return entries(status?.active).map(({ name }) => name);
  const hasEnded = (/** @type {Item} */ job) => entries(job.status?.conditions).some(({ type, status }) => status === "True" && ["Complete", "Failed"].includes(type));
  return entries(list.items).filter((job) => controllerOf(job)?.uid === uid && !hasEnded(job)).map(({ metadata }) => metadata.name);
}

/** Creates the Job that `kubectl create job --from` would, but subject to the concurrency policy. @param {Kind} kind @param {Item} cronJob */
function runNow(kind, cronJob) {
  const { metadata: { name, namespace, uid }, spec } = cronJob;
  const isExclusive = spec.concurrencyPolicy !== "Allow";
  const jobs = builtIn("jobs.batch");
  // A Job's name becomes a label value, which has at most 63 characters.
  const value = `${name.slice(0, 50).replace(/[.-]+$/, "")}-manual-${randomSuffix()}`;
  const input = h("input", { value, required: true, maxlength: 63, autofocus: true, autocomplete: "off", autocapitalize: "off", spellcheck: "false" });
  /** @param {AbortSignal} signal */
  const act = async (signal) => {
    const { labels, annotations } = spec.jobTemplate.metadata ?? {};
    // blockOwnerDeletion would need the right to update the CronJob's finalizers.
    const ownerReferences = [{ apiVersion: kind.apiVersion, kind: kind.kind, name, uid, controller: true }];
    /** @type {Json} */
    const metadata = { name: input.value.trim(), namespace, labels, annotations: { "cronjob.kubernetes.io/instantiate": "manual", "coracle.io/counts-as-active": "true", ...annotations }, ownerReferences };
    const current = await verify({ kind, shown: cronJob, premise: ({ spec: { jobTemplate, concurrencyPolicy, suspend } }) => ({ jobTemplate, concurrencyPolicy, suspend }) });
    const [active] = isExclusive ? await activeRuns(current ?? cronJob) : [];
    if (active) throw new Error(`Job ${active} has not finished, and the concurrency policy is ${spec.concurrencyPolicy}. Wait for that Job, or delete it.`);
    await createObject(jobs, { apiVersion: jobs.apiVersion, kind: jobs.kind, metadata, spec: spec.jobTemplate.spec });
    if ((await can("get", jobs, namespace, metadata.name)) && !signal.aborted) navigate(pageOf(jobs, metadata));
    return `Created Job ${metadata.name}.`;
  };
  confirmAction(
    { title: `Run ${name} now?`, verb: "Run", act },
    h("p", {}, `A Job is created from its template. ${spec.suspend ? "The CronJob stays suspended." : "The schedule does not change."}`),
    isExclusive && h("p", {}, `In a Coracle cluster, the concurrency policy ${spec.concurrencyPolicy} treats it like a scheduled run.`),
    h("label", { class: "stacked" }, "Name of the Job", input),
  );
}

/** @param {Kind} kind @param {Item} object */
function restart(kind, object) {
  const act = async () => {
    await restartPods({ kind, shown: object, premise: ({ spec: { template, paused, strategy, updateStrategy } }) => ({ template, paused, strategy, updateStrategy }) });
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
  const { name, namespace = "" } = object.metadata;
  const content = (/** @type {Item} */ one) => (SELF_RENEWING.includes(kind.id) ? { holder: one.spec?.holderIdentity } : { ...one, apiVersion: null, kind: null, metadata: null, status: null });
  const premise = (/** @type {Item} */ one) => ({ ...content(one), labels: one.metadata.labels, owner: controllerOf(one) });
  /** @param {AbortSignal} signal */
  const act = async (signal) => {
    await deleteObject({ kind, shown: object, premise });
    if (!signal.aborted) navigate(kind.namespaced ? inNamespace(`/r/${kind.id}`, namespace) : `/r/${kind.id}`);
    return `Deleted ${kind.kind} ${name}.`;
  };
  const owner = controllerOf(object);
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
    [kind.id === "cronjobs.batch" && can("create", builtIn("jobs.batch"), namespace), { label: "Run now", run: runNow }],
    [rolls, { label: "Restart", run: restart }],
    [rolls && can("list", historyKind(kind), namespace), { label: "Roll back", run: rollBack }],
    [isNode && !object.spec?.unschedulable, { label: "Cordon", run: (kind, node) => setUnschedulable(kind, node, true) }],
    [isNode && Boolean(object.spec?.unschedulable), { label: "Uncordon", run: (kind, node) => setUnschedulable(kind, node, false) }],
    [isNode && (await can("list", builtIn("pods"), "")) && can("create", builtIn("pods"), "", "", "eviction"), { label: "Drain", run: drain }],
    [mayPatch, { label: "Edit", run: () => navigate("?tab=edit") }],
    [!object.metadata.deletionTimestamp && may("delete"), { label: "Delete", isDestructive: true, run: remove }],
  ];
  const allowed = await Promise.all(all.map(([isAllowed]) => isAllowed));
  return all.filter((_, index) => allowed[index]).map(([, action]) => action);
}
