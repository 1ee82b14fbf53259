// The state that an object reports, in a word or two. Causes and remedies come from `diagnosis.js`.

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
/** These are no fault, whatever their status. */
const NEUTRAL = /^(Suspended|Unused|ScaledToZero|StorageMigrating)$/;

/** @param {Json} condition @returns {Tone} */
export function conditionTone({ type, status, reason }) {
  if (reason === "PodCompleted" || reason === "MigrationCompleted" || NEUTRAL.test(toText(type))) return "idle";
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

/** A container that is down after it has exited; its log has the last run. @param {Item} pod @returns {string | undefined} */
export const exitedContainer = (pod) => statusesOf(pod).find(({ ready, state, lastState }) => !ready && (state?.terminated ? state.terminated.exitCode !== 0 || lastState?.terminated : lastState?.terminated))?.name;

/** @param {string} text @returns {State} */
const word = (text) => ({ tone: toneOf(text), text });

/** @param {Item} pod @returns {State} */
function ofPod(pod) {
  const { phase = "Pending", reason } = pod.status ?? {};
  if (phase === "Succeeded") return word("Completed");
  if (phase === "Failed" && reason) return { tone: "bad", text: reason };
  if (condition(pod, "PodScheduled")?.reason === "Unschedulable") return word("Unschedulable");
  const reasons = [...entries(pod.status?.initContainerStatuses), ...entries(pod.status?.containerStatuses)].map(({ state }) => state?.waiting?.reason ?? (state?.terminated?.exitCode && state.terminated.reason));
  const text = reasons.find((one) => one && one !== "PodInitializing") ?? phase;
  return text === "Running" && condition(pod, "Ready")?.status !== "True" ? { tone: "warn", text: "Not ready" } : word(text);
}

/** @param {Item} workload @returns {State} */
function ofReplicas({ kind, spec, status = {} }) {
  const [ready, wanted] = kind === "DaemonSet" ? [status.numberReady ?? 0, status.desiredNumberScheduled ?? 0] : [status.readyReplicas ?? 0, spec.replicas ?? 1];
  const isRolling = kind === "Deployment" && (status.updatedReplicas ?? 0) < (status.replicas ?? 0);
  return { tone: wanted === 0 ? "idle" : ready >= wanted ? "good" : "warn", text: `${ready}/${wanted} ready${isRolling ? ", updating" : ""}` };
}

/** @param {Item} job @returns {State} */
function ofJob(job) {
  const end = ["Failed", "Complete"].find((type) => condition(job, type)?.status === "True");
  return !end && job.spec.suspend ? { tone: "idle", text: "Suspended" } : word(end ?? "Running");
}

/** @param {Item} node @returns {State} */
function ofNode(node) {
  if (condition(node, "Ready")?.status !== "True") return word("NotReady");
  const pressure = entries(node.status.conditions).find((one) => conditionTone(one) === "bad" && NEGATIVE.test(one.type));
  if (pressure) return { tone: "bad", text: pressure.type };
  return node.spec.unschedulable ? { tone: "warn", text: "Cordoned" } : word("Ready");
}

/** Any other kind, by the conventions of `status`. @param {Item} object @returns {State | undefined} */
function byConvention(object) {
  const ready = condition(object, "Ready") ?? condition(object, "Available");
  if (ready) return { tone: conditionTone(ready), text: ready.status === "True" ? ready.type : `Not ${ready.type.toLowerCase()}` };
  if (typeof object.status?.phase === "string") return word(object.status.phase);
}

/** @type {Map<string, (object: Item) => State>} */
const STATES = new Map([
  ["v1 Pod", ofPod],
  ["v1 Node", ofNode],
  ["apps/v1 Deployment", ofReplicas],
  ["apps/v1 StatefulSet", ofReplicas],
  ["apps/v1 DaemonSet", ofReplicas],
  ["apps/v1 ReplicaSet", ofReplicas],
  ["batch/v1 Job", ofJob],
]);

/** Undefined for an object without a state. @param {Item} object @returns {State | undefined} */
export function stateOf(object) {
  return object.metadata.deletionTimestamp ? word("Terminating") : (STATES.get(`${object.apiVersion} ${object.kind}`) ?? byConvention)(object);
}

/** All that `backupOf` reads. */
export const BACKUP_ANNOTATIONS = ["coracle.io/backup", "coracle.io/last-backup", "coracle.io/backup-state"];
const RFC_3339 = /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[+-]\d\d:\d\d)$/;

/** Tenants can write these annotations, so only a valid time and known words are returned. @param {Item} claim @returns {Backup} */
export function backupOf({ metadata }) {
  const [enabled, written = "", outcome = ""] = BACKUP_ANNOTATIONS.map((key) => metadata.annotations?.[key]);
  const time = RFC_3339.test(written) && !Number.isNaN(Date.parse(written)) ? written : undefined;
  const isOff = enabled === "false";
  if (isOff || (!written && !outcome)) return { isOff, time };
  if (["inconsistent", "incomplete", "failed"].includes(outcome)) return { isOff, time, problem: outcome };
  const isSound = ["consistent", "empty"].includes(outcome) && (time || !written);
  return { isOff, time, problem: isSound ? undefined : "unknown" };
}

/** @type {Map<unknown, State>} */
const REPLICATION = new Map([
  ["replicated", { tone: "good", text: "Replicated" }],
  ["converting", { tone: "warn", text: "Converting" }],
  ["resyncing", { tone: "warn", text: "Resyncing" }],
  ["oneCopy", { tone: "warn", text: "One copy" }],
  ["unobserved", { tone: "warn", text: "Unobserved" }],
  ["interrupted", { tone: "bad", text: "Interrupted" }],
  ["undecided", { tone: "bad", text: "Undecided" }],
]);

/** The nodes of a volume's copies, the primary first, and its health if it is replicated. @param {Item} volume @returns {{nodes: string[], health?: State, detail: string}} */
export function replicationOf({ metadata }) {
  /** @param {string} key @returns {Json} */
  const read = (key) => {
    try {
      return JSON.parse(metadata.annotations?.[key] ?? "{}") ?? {};
    } catch {
      return {};
    }
  };
  const [{ primary, secondary }, { health, detail }] = [read("coracle.io/replication"), read("coracle.io/replication-status")];
  return { nodes: [primary, secondary].filter(Boolean).map(({ node }) => toText(node)), health: REPLICATION.get(health), detail: toText(detail) };
}

/** Sorts the worst first. @param {Tone | undefined} tone */
export const severity = (tone) => ["bad", "warn", "good", "idle"].indexOf(tone ?? "idle");

/** The label selector of the pods that belong to an object; undefined if it has none. @param {Item} object @returns {Json} */
export function podSelector(object) {
  const hasPods = ["v1 Service", "v1 ReplicationController", "batch/v1 Job"].includes(`${object.apiVersion} ${object.kind}`) || object.apiVersion === "apps/v1";
  // Kubernetes ignores the selector of an alias.
  return hasPods && object.spec?.type !== "ExternalName" && Object.keys(object.spec?.selector ?? {}).length ? object.spec.selector : undefined;
}
