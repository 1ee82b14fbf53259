// Whether an object is healthy, and if not, the cause and what to do about it.

import { entries, toText } from "./format.js";

/** @type {[Tone, RegExp][]} */
const WORDS = [
  ["bad", /^(Init:)?(Err|Invalid|Create\w+Error|ExitCode|Signal)|BackOff|Error|Failed|Evicted|OOMKilled|NotReady|Lost|Unknown|Unschedulable/],
  ["warn", /Pending|Terminating|Creating|Initializing|^Init:|SchedulingDisabled|Gated|Warning|Released|Suspended/],
  ["good", /^(Running|Ready|Active|Bound|Available|Approved,Issued|True|Healthy)$/],
];

/** The tone of a status in a table. @param {string} word @returns {Tone} */
export const toneOf = (word) => WORDS.find(([, pattern]) => pattern.test(word))?.[0] ?? "idle";

/** Conditions of these types are a fault when they are true. */
const NEGATIVE = /Pressure$|Unavailable$|Fail(ed|ure)|Error|Degraded|Stalled|Conflicted|Terminating|DisruptionTarget|NonStructural/;

/** @param {Json} condition @returns {Tone} */
export function conditionTone({ type, status, reason }) {
  if (reason === "PodCompleted" || type === "Suspended") return "idle";
  if (status !== "True" && status !== "False") return "warn";
  return (status === "True") === NEGATIVE.test(toText(type)) ? "bad" : "good";
}

/** @param {Item} object @param {string} type */
export const condition = (object, type) => entries(object.status?.conditions).find((one) => one.type === type);

/** @param {Item} pod */
export const containersOf = (pod) => ["initContainers", "containers", "ephemeralContainers"].flatMap((field) => entries(pod.spec?.[field]));

/** @param {Item} pod */
export const statusesOf = (pod) => ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"].flatMap((field) => entries(pod.status?.[field]));

/** @param {Item} pod @param {string} container */
export const statusOf = (pod, container) => statusesOf(pod).find(({ name }) => name === container);

/** The init container that the pod waits for, or else the container that kubectl would choose. @param {Item} pod @returns {string} */
export function defaultContainer(pod) {
  const isReached = (/** @type {Json} */ { containerID, lastState }) => containerID || lastState?.terminated;
  const awaited = !entries(pod.status?.containerStatuses).some(isReached) && entries(pod.status?.initContainerStatuses).findLast(isReached);
  if (awaited && awaited.state?.terminated?.exitCode !== 0) return awaited.name;
  const named = pod.metadata.annotations?.["kubectl.kubernetes.io/default-container"];
  return containersOf(pod).find(({ name }) => name === named)?.name ?? pod.spec.containers[0].name;
}

/** @param {string} state @param {string} what @param {string} remedy @returns {Diagnosis} */
const fault = (state, what, remedy) => ({ tone: "bad", state, what, remedy });

/** @param {Json} status of a container @returns {Diagnosis | undefined} */
function ofContainer({ name, image, state, lastState }) {
  const { reason = "", message = "" } = state?.waiting ?? {};
  const end = state?.terminated ?? (reason === "CrashLoopBackOff" ? lastState?.terminated : undefined);
  if (end?.reason === "OOMKilled") {
    return { ...fault("OOMKilled", `Container ${name} ran out of memory and was killed.`, "Raise its memory limit, or reduce what it uses."), crashed: name };
  }
  if (end && (end.exitCode !== 0 || reason)) {
    const what = `Container ${name} ${reason ? "keeps exiting" : "exited"} with code ${end.exitCode}. ${end.message ?? ""}`;
    const remedy = end.reason === "StartError" ? "Correct its command or its image." : "The log of its last run shows why.";
    return { ...fault(reason || end.reason || "Error", what, remedy), crashed: name };
  }
  if (/Image/.test(reason)) {
    return fault(reason, `The image ${image} of container ${name} is not available. ${message}`, "Correct the image's name and tag. A private registry needs imagePullSecrets.");
  }
  if (reason && !["ContainerCreating", "PodInitializing"].includes(reason)) {
    const remedy = reason === "CreateContainerConfigError" ? "Create the ConfigMap, Secret or key that is missing, or correct the container's settings." : "Correct the container's settings.";
    return fault(reason, `Container ${name} cannot start: ${message}`, remedy);
  }
}

/** @param {Item} pod @returns {Diagnosis} */
function ofPod(pod) {
  const { phase = "Pending", reason, message } = pod.status ?? {};
  if (phase === "Succeeded") return { tone: "idle", state: "Completed" };
  if (phase === "Failed" && reason) return fault(reason, message ?? "The pod has failed.", "It will not start again; its controller creates another one.");
  const scheduled = condition(pod, "PodScheduled");
  if (scheduled?.reason === "Unschedulable") {
    return fault("Unschedulable", `No node can run this pod. ${scheduled.message ?? ""}`, "Lower its requests, correct its node selector, tolerations or claims, or add a node.");
  }
  const failed = [...entries(pod.status?.initContainerStatuses), ...entries(pod.status?.containerStatuses)].map(ofContainer).find(Boolean);
  if (failed) return failed;
  if (phase !== "Running") return { tone: toneOf(phase), state: phase };
  const ready = condition(pod, "Ready");
  if (ready?.status === "True") return { tone: "good", state: "Running" };
  return { tone: "warn", state: "Not ready", what: `The pod runs but receives no traffic. ${ready?.message ?? ""}`, remedy: "Check its readiness probe, its events and its log." };
}

/** @param {Item} workload @returns {Diagnosis} */
function ofReplicas(workload) {
  const { status = {}, spec } = workload;
  const [ready, wanted] = workload.kind === "DaemonSet" ? [status.numberReady ?? 0, status.desiredNumberScheduled ?? 0] : [status.readyReplicas ?? 0, spec.replicas ?? 1];
  const state = `${ready}/${wanted} ready`;
  const refused = condition(workload, "ReplicaFailure");
  if (refused?.status === "True") return fault(state, `Its pods cannot be created: ${refused.message}`, "Correct the pod template, or the quota or policy that refuses it.");
  const progress = condition(workload, "Progressing");
  if (progress?.status === "False") return fault(state, `The rollout is stuck: ${progress.message}`, "Its newest pods show why. Correct the template, or roll back.");
  const isRolling = workload.kind === "Deployment" && (status.updatedReplicas ?? 0) < (status.replicas ?? 0);
  if (isRolling) return { tone: "warn", state: `${state}, updating` };
  return { tone: wanted === 0 ? "idle" : ready >= wanted ? "good" : ready === 0 ? "bad" : "warn", state };
}

/** @param {Item} job @returns {Diagnosis} */
function ofJob(job) {
  const failed = condition(job, "Failed");
  if (failed?.status === "True") return fault("Failed", failed.message ?? "The job has failed.", "The logs of its pods show why.");
  if (condition(job, "Complete")?.status === "True") return { tone: "idle", state: "Complete" };
  return job.spec.suspend ? { tone: "idle", state: "Suspended" } : { tone: "good", state: "Running" };
}

/** @param {Item} node @returns {Diagnosis} */
function ofNode(node) {
  const ready = condition(node, "Ready");
  if (ready?.status !== "True") return fault("NotReady", ready?.message ?? "The node has not reported yet.", "Check that the machine runs and reaches a server.");
  const pressure = entries(node.status.conditions).find((one) => conditionTone(one) === "bad" && NEGATIVE.test(one.type));
  if (pressure) return fault(pressure.type, pressure.message ?? "", "Until this is resolved, the node restricts or evicts pods.");
  return node.spec.unschedulable ? { tone: "warn", state: "Cordoned" } : { tone: "good", state: "Ready" };
}

/** Any other kind, by the conventions of `status`. @param {Item} object @returns {Diagnosis | undefined} */
function byConvention(object) {
  const ready = condition(object, "Ready") ?? condition(object, "Available");
  if (ready?.status === "True") return { tone: "good", state: ready.type };
  if (ready) return { tone: conditionTone(ready), state: `Not ${ready.type.toLowerCase()}`, what: toText(ready.message) };
  const phase = object.status?.phase;
  if (typeof phase === "string") return { tone: toneOf(phase), state: phase };
}

/** @type {Map<string, (object: Item) => Diagnosis>} */
const RULES = new Map([
  ["v1 Pod", ofPod],
  ["v1 Node", ofNode],
  ["apps/v1 Deployment", ofReplicas],
  ["apps/v1 StatefulSet", ofReplicas],
  ["apps/v1 DaemonSet", ofReplicas],
  ["apps/v1 ReplicaSet", ofReplicas],
  ["batch/v1 Job", ofJob],
]);

/** Undefined for an object without a state. @param {Item} object @returns {Diagnosis | undefined} */
export function diagnose(object) {
  const { deletionTimestamp, finalizers = [] } = object.metadata;
  if (deletionTimestamp) return { tone: "warn", state: "Terminating", what: finalizers.length ? `Its deletion waits for ${finalizers.join(", ")}.` : undefined };
  return (RULES.get(`${object.apiVersion} ${object.kind}`) ?? byConvention)(object);
}

/** Sorts the worst first. @param {Tone | undefined} tone */
export const severity = (tone) => ["bad", "warn", "good", "idle"].indexOf(tone ?? "idle");

/** The label selector of the pods that belong to an object; undefined if it has none. @param {Item} object @returns {Json} */
export function podSelector(object) {
  const hasPods = ["v1 Service", "v1 ReplicationController", "batch/v1 Job"].includes(`${object.apiVersion} ${object.kind}`) || object.apiVersion === "apps/v1";
  // Kubernetes ignores the selector of an alias.
  return hasPods && object.spec?.type !== "ExternalName" && Object.keys(object.spec?.selector ?? {}).length ? object.spec.selector : undefined;
}
