// Every request that changes the cluster. Each names the version of the object that the user has reviewed, so the cluster refuses it
// for any other. It is sent again for a later version only if that differs in nothing that the review rested on, as after a new status.

import { ApiError, codeOf, messageOf, query, request } from "./api.js";
import { apiPath, builtIn, pathOf } from "./kinds.js";
import { nameSelector, TABLE, toRow } from "./live.js";
import { editable, mergePatchOf } from "./patches.js";

/** Versions that a request is sent for while controllers keep writing the object. */
const TRIES = 10;
/** A version that no object has. An apply that names it creates a missing object, and conflicts with an existing one. */
const ABSENT = "1";
const MANAGER = "coracle-dashboard";
/** The kinds whose objects are renewed or counted up outside a status, more often than a person can review them. */
export const SELF_RENEWING = ["leases.coordination.k8s.io", "events", "events.events.k8s.io"];

/**
 * An object as the user saw it. `premise` selects the values that the user's decision rests on, besides the object's identity.
 * @typedef {{kind: Kind, shown: Item, premise?: (object: Item) => Record<string, Json>, subresource?: string, isRow?: boolean}} Target
 * @typedef {{uid?: string, resourceVersion?: string}} Preconditions
 * @typedef {{isDryRun?: boolean, warnings?: string[]}} Mode
 * @typedef {(preconditions: Preconditions, mode?: Mode) => Promise<Item>} Sender
 */

/** The object is no longer what was reviewed, so only another review can help. */
export class Stale extends Error {}
export class Deleted extends Stale {}

/** The cluster may or may not have made the change. */
export class Unknown extends Error {
  /** @param {unknown} cause */
  constructor(cause) {
    super(`The outcome is unknown: the change may have been made. Check before you repeat it. Cause: ${messageOf(cause)}`, { cause });
  }
}

/** A browser without `JSON.rawJSON` has rounded the integers beyond 2^53. @param {string} key @param {Json} value */
function refuseRounded(key, value) {
  if (Number.isInteger(value) && !Number.isSafeInteger(value)) throw new Error(`This browser would round the value of ${key} to ${value}. Use a newer browser, or kubectl.`);
  return value;
}

/** @param {string} path @param {import("./api.js").Options} options @param {Mode} mode @param {Labels} [parameters] @returns {Promise<Json>} */
async function write(path, options, { isDryRun, warnings } = {}, parameters) {
  if (!("rawJSON" in JSON)) JSON.stringify(options.body, refuseRounded);
  try {
    return await request(path + query({ ...parameters, dryRun: isDryRun && "All" }), { ...options, warnings });
  } catch (error) {
    // A server error, such as a timeout, can follow the commit. With an unusable kubeconfig, nothing is sent.
    const isRefusal = error instanceof ApiError && ((error.code >= 400 && error.code < 500) || error.reason === "Kubeconfig");
    throw isRefusal || isDryRun ? error : new Unknown(error);
  }
}

/** The present state of a target; null if it does not exist. @param {Target} target @returns {Promise<Item | null>} */
async function read({ kind, shown, subresource, isRow }) {
  const { namespace, name } = shown.metadata;
  const list = async () => {
    const page = await request(apiPath(kind, namespace) + query({ fieldSelector: nameSelector(name) }), { accept: isRow ? TABLE : undefined });
    return (page.rows?.map(toRow) ?? page.items)?.[0] ?? null;
  };
  if (isRow) return list();
  try {
    return await request(pathOf(kind, shown, subresource));
  } catch (error) {
    if (codeOf(error) === 404) return null;
    // A user may be allowed to list an object but not to get it.
    if (codeOf(error) === 403) return list().catch(() => Promise.reject(error));
    throw error;
  }
}

/** Returns `current`, or throws `Stale`. @param {Item | null} shown @param {Item | null} current */
function requireSameObject(shown, current) {
  if (shown?.metadata.uid === current?.metadata.uid) return current;
  if (!shown) throw new Stale("It was created after the review called it new, and was left as it is. Review it again.");
  throw current ? new Stale("Another object has taken its name, and was left as it is.") : new Deleted("It was deleted.");
}

/** @param {Item} object @param {string[]} fields */
const changed = ({ metadata }, fields) => new Stale(`${metadata.name} has changed since the review (${fields.join(", ")}). Review it again.`);

/** Returns the present state of a target, or throws `Stale`. @param {Target} target */
export async function verify(target) {
  const { shown, premise = () => ({}) } = target;
  const current = requireSameObject(shown, await read(target));
  const differences = mergePatchOf(premise(shown), premise(current ?? shown));
  if (differences) throw changed(shown, Object.keys(differences));
  return current;
}

/**
 * Sends a request for the version that was shown, and after a conflict for the one that `refresh` accepts.
 * @template T @param {Item | null} shown null for an object that must not exist @param {() => Promise<Item | null>} refresh
 * @param {(preconditions: Preconditions, current: Item | null) => Promise<T>} send
 */
async function guarded(shown, refresh, send) {
  for (let current = shown, tries = 1; ; tries++) {
    try {
      return await send(current ? { uid: current.metadata.uid, resourceVersion: current.metadata.resourceVersion } : { resourceVersion: ABSENT }, current);
    } catch (error) {
      if (![404, 409].includes(codeOf(error)) || tries === TRIES) throw error;
      const next = await refresh();
      // The conflict has another cause, such as a field that another tool manages.
      if (next?.metadata.resourceVersion === current?.metadata.resourceVersion) throw error;
      current = next;
    }
  }
}

/** @param {string} path @param {string} type @param {Json} body @param {Mode} [mode] @param {Labels} [parameters] */
const patch = (path, type, body, mode, parameters) => write(path, { method: "PATCH", type, body }, mode, { fieldManager: MANAGER, fieldValidation: "Strict", ...parameters });

/** @param {Json} body @param {Preconditions} preconditions */
const withPreconditions = (body, preconditions) => ({ ...body, metadata: { ...body.metadata, ...preconditions } });

/** Sends a merge patch. @param {string} path @param {Json} changes @returns {Sender} */
export const merging = (path, changes) => (preconditions, mode) => patch(path, "application/merge-patch+json", withPreconditions(changes, preconditions), mode);

/** Sends a server-side apply. @param {string} path @param {Item} object @param {boolean} force @returns {Sender} */
export const applying = (path, object, force) => (preconditions, mode) =>
  patch(path, "application/apply-patch+yaml", withPreconditions(object, preconditions), mode, force ? { force: "true" } : {});

/** Replaces the value at a JSON pointer. @param {string} path @param {string} pointer @param {Json} value @returns {Sender} */
export const replacing = (path, pointer, value) => (preconditions, mode) => {
  const values = [[pointer, value], ...Object.entries(preconditions).map(([key, value]) => [`/metadata/${key}`, value])];
  return patch(path, "application/json-patch+json", values.map(([path, value]) => ({ op: "replace", path, value })), mode);
};

/** @param {Target} target @param {Json} changes */
export function patchObject(target, changes) {
  const send = merging(pathOf(target.kind, target.shown, target.subresource), changes);
  return guarded(target.shown, () => verify(target), (preconditions) => send(preconditions));
}

/** @param {Target} target */
export function deleteObject(target) {
  const send = (/** @type {Preconditions} */ preconditions) => write(pathOf(target.kind, target.shown), { method: "DELETE", body: { propagationPolicy: "Background", preconditions } });
  return guarded(target.shown, () => verify(target), send);
}

/** The name is the precondition, so a repeated request creates no second object. @param {Kind} kind @param {Item} object @param {Mode} [mode] */
export function createObject(kind, object, mode) {
  return write(apiPath(kind, object.metadata.namespace), { body: object }, mode, { fieldManager: MANAGER, fieldValidation: "Strict" });
}

/** Applies an object that was reviewed as new without a dry run. @param {Kind} kind @param {Item} object @param {Sender} send */
export function applyNew(kind, object, send) {
  const refresh = async () => requireSameObject(null, await read({ kind, shown: object }));
  return guarded(null, refresh, (preconditions) => send(preconditions));
}

/** The end of a generated name. */
export const randomSuffix = () => Math.random().toString(36).slice(2, 7).padEnd(5, "0");

/** An eviction writes the pod before it deletes it, so only the UID is a precondition. @param {Item} pod */
export function evictPod(pod) {
  const { name, namespace, uid } = pod.metadata;
  const body = { apiVersion: "policy/v1", kind: "Eviction", metadata: { name, namespace }, deleteOptions: { preconditions: { uid } } };
  return write(pathOf(builtIn("pods"), pod, "eviction"), { body });
}

/**
 * The dry run of a change. `commit` makes the change, and `check` only tests that it could. Both throw `Stale` if the change would now
 * write or overwrite other values than in this dry run, including those that a review hides.
 * @param {Kind} kind @param {Item} object names the object, which need not exist @param {Sender} send
 */
export async function preview(kind, object, send) {
  const load = () => read({ kind, shown: object });
  /** @param {Item | null} first */
  const dryRun = (first) => guarded(first, load, async (preconditions, before) => {
    /** @type {string[]} */
    const warnings = [];
    const after = await send(preconditions, { isDryRun: true, warnings });
    const [old, next] = [before && editable(before), editable(after)];
    return { before, after, warnings, effect: JSON.stringify([mergePatchOf(old, next), mergePatchOf(next, old)]) };
  });
  const reviewed = await dryRun(await load());
  const check = async () => {
    const current = requireSameObject(reviewed.before, await load());
    if (current?.metadata.resourceVersion === reviewed.before?.metadata.resourceVersion) return current;
    const { before, effect } = await dryRun(current);
    requireSameObject(reviewed.before, before);
    if (effect !== reviewed.effect) throw changed(object, ["the change would have another effect"]);
    return before;
  };
  // A server of an earlier release would create a deleted object again, so the check comes first.
  const commit = async () => guarded(await check(), check, (preconditions) => send(preconditions));
  return { ...reviewed, check, commit };
}
