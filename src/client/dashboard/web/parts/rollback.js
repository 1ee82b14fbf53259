// The revisions of a workload, and rolling it back to the pod template of an earlier one, as `kubectl rollout undo` does.

import { can } from "../lib/access.js";
import { query, request } from "../lib/api.js";
import { preview, replacing, Stale } from "../lib/changes.js";
import { h, patch } from "../lib/dom.js";
import { age, entries, selectorText } from "../lib/format.js";
import { apiPath, builtIn, kindOf, pathOf } from "../lib/kinds.js";
import { confirmAction, toast } from "./dialog.js";
import { difference, diffView } from "./review.js";
import { loading, refusal, select } from "./states.js";

const REVISION = "deployment.kubernetes.io/revision";
const REVISED = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];

/** @param {Kind} kind */
export const historyKind = (kind) => builtIn(kind.kind === "Deployment" ? "replicasets.apps" : "controllerrevisions.apps");

/** The number and the pod template of a ReplicaSet or a ControllerRevision. @param {Item} record */
function revisionOf(record) {
  const template = structuredClone((record.data ?? record).spec.template);
  delete template.$patch;
  delete template.metadata?.labels?.["pod-template-hash"];
  const number = Number(record.revision ?? record.metadata.annotations?.[REVISION] ?? 0);
  const images = entries(template.spec.containers).map(({ image }) => image);
  return { number, template, text: `${number}: ${images.join(", ")} (${age(record.metadata.creationTimestamp)} ago)` };
}

/** The ReplicaSets or ControllerRevisions of a workload. @param {Kind} kind @param {Item} object @param {AbortSignal} [signal] */
async function recordsOf(kind, { metadata: { namespace, uid }, spec }, signal) {
  /** @type {{items: Item[]}} */
  const records = await request(apiPath(historyKind(kind), namespace) + query({ labelSelector: selectorText(spec.selector) }), { signal });
  return records.items.filter(({ metadata }) => metadata.ownerReferences?.some((owner) => owner.uid === uid));
}

/** The times of an object's rollouts in seconds, as far as the user may read its revisions. @param {Item} object @param {AbortSignal} signal */
export async function rolloutsOf(object, signal) {
  const kind = kindOf(object);
  if (!kind || !REVISED.includes(kind.id) || !object.spec || !(await can("list", historyKind(kind), object.metadata.namespace))) return [];
  const records = await recordsOf(kind, object, signal).catch(() => []);
  const times = records.map(({ metadata }) => metadata.creationTimestamp);
  // A rollback reuses a ReplicaSet, so only the Deployment's condition has its time.
  const revision = object.metadata.annotations?.[REVISION];
  const isRolledBack = records.some(({ metadata: { annotations = {} } }) => annotations[REVISION] === revision && annotations[`${REVISION}-history`]);
  if (isRolledBack) times.push(entries(object.status?.conditions).find(({ type }) => type === "Progressing")?.lastUpdateTime);
  return times.map((time) => Date.parse(time) / 1000).filter(Number.isFinite);
}

/** @param {Kind} kind @param {Item} object */
export async function rollBack(kind, object) {
  const { name, uid } = object.metadata;
  const owned = await recordsOf(kind, object);
  // The newest revision is the current one.
  const [, ...earlier] = owned.map(revisionOf).sort((a, b) => b.number - a.number);
  if (!earlier.length) return toast(`${name} has no earlier revision.`);
  let [chosen] = earlier;
  /** Makes the change whose diff is in view. @type {(() => Promise<unknown>) | undefined} */
  let commit;
  let previews = 0;
  const shown = h("div");
  /** @param {string} number */
  const choose = async (number) => {
    chosen = earlier.find((revision) => String(revision.number) === number) ?? chosen;
    const turn = ++previews;
    withhold(true);
    patch(shown, loading("the dry run"));
    try {
      const change = await preview(kind, object, replacing(pathOf(kind, object), "/spec/template", chosen.template));
      if (change.after.metadata.uid !== uid) throw new Error(`Another object has taken the name ${name}. These revisions are not its own.`);
      const hunks = await difference(change.before, change.after);
      if (turn !== previews) return;
      commit = change.commit;
      patch(shown, diffView(hunks, change.warnings));
      withhold(false);
    } catch (error) {
      if (turn === previews) patch(shown, refusal(error));
    }
  };
  const act = async () => {
    const { number } = chosen;
    await commit?.().catch((error) => {
      if (!(error instanceof Stale)) throw error;
      choose(String(chosen.number));
      // The new diff is another review, so the dialog stays usable.
      throw new Error(error.message, { cause: error });
    });
    return `Rolling ${name} back to revision ${number}.`;
  };
  const revisions = select("Revision", earlier.map(({ number, text }) => [String(number), text]), "", choose);
  const withhold = confirmAction({ title: `Roll ${name} back?`, verb: "Roll back", isDestructive: true, act }, revisions, shown);
  choose(String(chosen.number));
}
