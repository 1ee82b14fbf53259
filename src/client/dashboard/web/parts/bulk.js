// Deleting and restarting the selected rows of a list.

import { can } from "../lib/access.js";
import { codeOf, messageOf, request } from "../lib/api.js";
import { Deleted, deleteObject, SELF_RENEWING, Stale, Unknown } from "../lib/changes.js";
import { h, patch, throttle } from "../lib/dom.js";
import { pathOf } from "../lib/kinds.js";
import { CONSEQUENCES, restartPods, ROLLING } from "./actions.js";
import { confirmAction } from "./dialog.js";
import { controllerOf } from "./drain.js";
import { state, table } from "./states.js";

/** More could not be checked in a confirmation. */
const SELECTED_MAX = 500;
/** Leaves connections for the rest of the page. */
const CONCURRENCY = 3;
/** More rows need a typed phrase. */
const UNTYPED_MAX = 10;

/**
 * `run` returns the result for one object, and `key` is the shortcut in the list.
 * @typedef {{verb: string, done: string, key: string, effect: (kind: Kind, rows: Item[]) => string, run: (target: import("../lib/changes.js").Target) => Promise<string>}} Operation
 */

/** @type {Operation} */
const DELETE = {
  verb: "Delete",
  done: "Deleted",
  key: "Delete",
  effect(kind, rows) {
    const isManaged = rows.some(controllerOf);
    const consequence = CONSEQUENCES[kind.id] && `For each of them: ${CONSEQUENCES[kind.id]}`;
    return `${consequence ?? (isManaged ? "Their controllers may create replacements." : "The objects that they own are deleted too.")} This cannot be undone.`;
  },
  async run(target) {
    try {
      const { metadata } = await deleteObject(target);
      const lingers = metadata?.deletionTimestamp && (metadata.deletionGracePeriodSeconds || metadata.finalizers?.length || target.kind.id === "namespaces");
      return lingers ? "Terminating" : "Deleted";
    } catch (error) {
      if (error instanceof Deleted) return "Already deleted";
      throw error;
    }
  },
};

/** @type {Operation} */
const RESTART = {
  verb: "Restart",
  done: "Restarted",
  key: "r",
  effect: () => "The pods of each are replaced as in a rollout. With the strategy Recreate, all of them stop first.",
  async run(target) {
    // A row has no spec.
    const object = await request(pathOf(target.kind, target.shown)).catch((error) => Promise.reject(codeOf(error) === 404 ? new Deleted("It was deleted.") : error));
    if (object.spec.paused) throw new Error("Its rollout is paused; resume it first.");
    await restartPods(target);
    return object.spec.updateStrategy?.type === "OnDelete" ? "Each pod is replaced when it is deleted (OnDelete)" : "Restarting";
  },
};

/** What the user may do to any row of a list. @param {Kind} kind @param {string} namespace */
export async function operationsOf(kind, namespace) {
  const may = (/** @type {string} */ verb) => kind.verbs.includes(verb) && can(verb, kind, namespace);
  const [mayRestart, mayDelete] = await Promise.all([ROLLING.includes(kind.id) && may("patch"), may("delete")]);
  return [...(mayRestart ? [RESTART] : []), ...(mayDelete ? [DELETE] : [])];
}

/**
 * @param {Operation} operation @param {Kind} kind @param {Item[]} selected @param {import("../lib/selection.js").Selection} selection
 * @param {(row: Item) => boolean} matches whether the list's search finds a row
 */
export function confirmOperation({ verb, done, effect, run }, kind, selected, selection, matches) {
  if (!selected.length || selected.length > SELECTED_MAX) return;
  const nameOf = (/** @type {Item} */ { metadata }) => (metadata.namespace ? `${metadata.namespace}/${metadata.name}` : metadata.name);
  const rows = selected.toSorted((a, b) => nameOf(a).localeCompare(nameOf(b), "en", { numeric: true }));
  const counted = (/** @type {number} */ count) => `${count} ${count === 1 ? kind.kind : kind.title}`;
  /** @type {Map<Item, {tone: Tone, text: string, isUnknown?: boolean}>} */
  const results = new Map();
  const ended = (/** @type {Tone} */ tone) => rows.filter((row) => results.get(row)?.tone === tone);
  const open = () => rows.filter((row) => (results.get(row)?.tone ?? "bad") === "bad");
  const list = h("div", { class: "named", tabindex: 0, role: "group", "aria-label": `Selected ${kind.title}` });
  /** @param {Item[]} order */
  const draw = (order = rows) => patch(list, table([kind.kind, "Result"], order.map((row) => {
    const result = results.get(row);
    return [nameOf(row), result && state(result.tone, result.text)];
  })));
  /** @type {Item[] | undefined} */
  let order;
  const redraw = throttle(200, () => draw(order));
  const holderOf = (/** @type {Item} */ row) => (kind.kind === "Lease" ? row.cells?.[1] : null);
  // The generation counts the changes of a spec, so a restart whose response was lost is not made twice.
  // A row has only metadata, so for a kind without generations any change counts.
  const premise = (/** @type {Item} */ row) => ({
    content: SELF_RENEWING.includes(kind.id) ? holderOf(row) : (row.metadata.generation ?? row.metadata.resourceVersion),
    owner: controllerOf(row),
    "match with the search": matches(row),
  });
  /** @param {unknown} error @returns {{tone: Tone, text: string, isUnknown: boolean}} */
  const failed = (error) => ({ tone: error instanceof Stale ? "warn" : "bad", text: messageOf(error), isUnknown: error instanceof Unknown });
  /** A second confirmation repeats only what has failed. @param {AbortSignal} signal */
  const act = async (signal) => {
    const queue = open().values();
    await Promise.all(Array.from({ length: CONCURRENCY }, async () => {
      for (const row of queue) {
        if (signal.aborted) return;
        results.set(row, await run({ kind, shown: row, premise, isRow: true }).then((text) => ({ tone: "good", text }), failed));
        redraw();
      }
    }));
    const [left, gone, finished] = [open(), ended("warn"), ended("good")];
    selection.set([...gone, ...finished], false);
    draw((order = [...left, ...gone, ...finished]));
    if (finished.length === rows.length) return `${done} ${counted(rows.length)}.`;
    const unknown = left.filter((row) => results.get(row)?.isUnknown).length;
    const partial = `${done} ${finished.length} of ${counted(rows.length)}.${unknown ? ` The outcome for ${unknown} is unknown.` : ""}`;
    if (!left.length) return `${partial} The ${gone.length === 1 ? "other has changed or no longer exists" : "others have changed or no longer exist"}.`;
    if (signal.aborted) return `${partial} The others are still selected.`;
    throw new Error(`${partial} ${verb} retries the ${left.length === 1 ? "other" : `other ${left.length}`}.`);
  };
  draw();
  const isWide = rows.length > UNTYPED_MAX || rows.some(({ metadata }) => metadata.namespace !== rows[0].metadata.namespace);
  const phrase = isWide || (verb === DELETE.verb && CONSEQUENCES[kind.id]) ? `${verb} ${counted(rows.length)}`.toLowerCase() : undefined;
  confirmAction({ title: `${verb} ${counted(rows.length)}?`, verb, isDestructive: true, phrase, staysOpen: true, act }, h("p", {}, effect(kind, rows)), list);
}

/** @param {Operation[]} operations @param {number} count @param {number} hidden by the search @param {(operation: Operation) => void} start @param {() => void} clear */
export function selectionBar(operations, count, hidden, start, clear) {
  const button = (/** @type {Operation} */ operation) =>
    h("button", { class: operation === DELETE && "destructive", "data-key": operation.verb, "aria-keyshortcuts": operation.key, disabled: count > SELECTED_MAX, onclick: () => start(operation) }, operation.verb);
  const keys = [["Space", "selects"], ["Shift ↓", "extends"], ...operations.map(({ key, verb }) => [key === "r" ? "R" : "Del", `${verb.toLowerCase()}s`]), ["Esc", "clears"]];
  return h(
    "div",
    { class: "toolbar selection", role: "group", "aria-label": "Selection" },
    h("p", { role: "status" }, h("strong", {}, `${count.toLocaleString("en")} selected`), hidden > 0 && `, ${hidden.toLocaleString("en")} hidden by the search`, count > SELECTED_MAX && `; select at most ${SELECTED_MAX}`),
    operations.map(button),
    h("button", { onclick: clear }, "Clear"),
    h("p", { class: "muted keys" }, keys.map(([key, effect]) => h("span", {}, h("kbd", {}, key), ` ${effect}`))),
  );
}
