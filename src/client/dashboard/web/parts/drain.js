// Cordoning and draining a node. Pods are evicted, not deleted, so disruption budgets hold.

import { codeOf, messageOf, query, request } from "../lib/api.js";
import { evictPod, patchObject, Stale, verify } from "../lib/changes.js";
import { h, patch, sleep } from "../lib/dom.js";
import { entries, plural } from "../lib/format.js";
import { apiPath, builtIn } from "../lib/kinds.js";
import { obstacleOf, otherNodes } from "../lib/placement.js";
import { confirmAction, toast } from "./dialog.js";
import { notice, state, table } from "./states.js";

const RETRY_DELAY = 2000;

/** @typedef {import("../lib/placement.js").Obstacle} Obstacle */

/** @param {Kind} kind @param {Item} node @param {boolean} unschedulable */
export async function setUnschedulable(kind, node, unschedulable) {
  await patchObject({ kind, shown: node }, { spec: { unschedulable } });
  toast(`${node.metadata.name} ${unschedulable ? "accepts no new pods" : "accepts pods again"}.`);
}

/** @param {Item} object */
export const controllerOf = ({ metadata }) => metadata.ownerReferences?.find(({ controller }) => controller);
/** @param {Item} pod */
const nameOf = ({ metadata }) => `${metadata.namespace}/${metadata.name}`;

/** Pods of DaemonSets and static pods would come back at once. @param {Item} node @returns {Promise<Item[]>} */
async function evictable(node) {
  const { items } = await request(apiPath(builtIn("pods")) + query({ fieldSelector: `spec.nodeName=${node.metadata.name}` }));
  return items.filter((/** @type {Item} */ pod) => controllerOf(pod)?.kind !== "DaemonSet" && !pod.metadata.annotations?.["kubernetes.io/config.mirror"]);
}

/** @param {Item} pod */
const hasFinished = (pod) => ["Succeeded", "Failed"].includes(pod.status?.phase);

/** @param {Item} pod */
function lossOf(pod) {
  if (hasFinished(pod)) return "";
  if (!controllerOf(pod)) return "It has no controller and will not come back.";
  const type = ["emptyDir", "ephemeral"].find((type) => entries(pod.spec.volumes).some((volume) => volume[type]));
  return type ? `The data in its ${type} volume is lost.` : "";
}

/** @param {Obstacle} obstacle */
function describe({ cause, claim }) {
  const waits = "so its replacement stays Pending until the node is uncordoned.";
  return {
    volume: `The volume of claim ${claim} is only on this node, ${waits}`,
    selector: `Its node selector or affinity allows no other node, ${waits}`,
    alone: `There is no other node, ${waits}`,
    unavailable: `Every other node is cordoned or not ready, ${waits}`,
    taint: `Every other node has a taint that it does not tolerate, ${waits}`,
    combination: `No other node is ready, uncordoned and also suits its volumes, node selector and tolerations, ${waits}`,
    unreadable: `Whether it can run elsewhere depends on the volume of claim ${claim}, which could not be checked.`,
  }[cause];
}

/** @param {Item} pod @param {Obstacle | undefined} obstacle */
function effectOn(pod, obstacle) {
  if (hasFinished(pod)) return "It has finished, and is removed with its log.";
  const effects = [obstacle && state("warn", describe(obstacle)), lossOf(pod) && state("bad", lossOf(pod))].filter(Boolean);
  return effects.length ? effects : "Its controller replaces it.";
}

/** The state of the eviction. @param {Item} pod */
async function evict(pod) {
  try {
    if (!pod.metadata.deletionTimestamp) await evictPod(pod);
  } catch (error) {
    // 429 is a disruption budget, which may allow the eviction later.
    if (![404, 409].includes(codeOf(error))) return state(codeOf(error) === 429 ? "warn" : "bad", messageOf(error));
  }
  return state("idle", "Stopping");
}

/** @param {Kind} kind @param {Item} node */
export async function drain(kind, node) {
  const progress = h("div", { "aria-live": "polite" });
  /** @param {Item[]} pods @param {Child[]} notes */
  const show = (pods, notes) => {
    const rows = pods.map((pod, index) => [nameOf(pod), notes[index]]);
    patch(progress, rows.length > 0 && table(["Pod", "Effect"], rows));
  };
  const [pods, others] = await Promise.all([evictable(node), otherNodes(node)]);
  const obstacles = await Promise.all(pods.map((pod) => (controllerOf(pod) && !hasFinished(pod) ? obstacleOf(pod, others) : undefined)));
  const stranded = obstacles.filter((obstacle) => obstacle && obstacle.cause !== "unreadable").length;
  show(pods, pods.map((pod, index) => effectOn(pod, obstacles[index])));
  const losses = new Map(pods.map((pod) => [pod.metadata.uid, lossOf(pod)]));
  /** The confirmation covers the pods that it listed, with no other loss than it named. @param {Item} pod */
  const isReviewed = (pod) => losses.has(pod.metadata.uid) && ["", losses.get(pod.metadata.uid)].includes(lossOf(pod));
  let shown = node;
  /** Whoever lifts a cordon ends the drain. @param {Item} current */
  const premise = (current) => (shown.spec.unschedulable ? { unschedulable: current.spec.unschedulable } : {});
  const { name } = node.metadata;
  /** @param {AbortSignal} signal */
  const act = async (signal) => {
    shown = await patchObject({ kind, shown, premise }, { spec: { unschedulable: true } });
    for (;;) {
      const present = await evictable(node);
      await verify({ kind, shown, premise }).catch((error) => {
        throw error instanceof Stale ? new Stale(`The drain has stopped, because ${name} was uncordoned or deleted.`) : error;
      });
      if (signal.aborted) return `The drain was stopped; ${name} stays cordoned.`;
      if (!present.length) return `${name} is drained.`;
      const left = present.filter(isReviewed);
      if (!left.length) {
        show(present, present.map(() => state("warn", "It arrived or changed after the review, and was not evicted.")));
        throw new Stale(`${name} is cordoned, but still has ${plural(present.length, "pod")}. Start another drain to review what is left.`);
      }
      show(left, await Promise.all(left.map(evict)));
      await sleep(RETRY_DELAY, signal);
    }
  };
  confirmAction(
    { title: `Drain ${node.metadata.name}?`, verb: "Drain", isDestructive: true, act },
    h("p", {}, `The node is cordoned, and ${plural(pods.length, "pod")} evicted. Pods of DaemonSets and static pods stay. Cancel stops the drain.`),
    pods.some(lossOf) && notice("warn", "Some pods or their data will be lost."),
    stranded > 0 && notice("warn", `${plural(stranded, "pod")} cannot move to another node, and will be down until you uncordon this one.`),
    progress,
  );
}
