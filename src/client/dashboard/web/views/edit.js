// Editing an object's YAML. Only the user's changes are sent, so what controllers write meanwhile causes no conflict.

import { own } from "../lib/api.js";
import { merging, preview } from "../lib/changes.js";
import { h } from "../lib/dom.js";
import { pageOf, pathOf } from "../lib/kinds.js";
import { collisions, editable, mergePatchOf } from "../lib/patches.js";
import { finishInput, guardInput } from "../lib/router.js";
import { isSecret } from "../lib/secrets.js";
import { toast } from "../parts/dialog.js";
import { difference, diffView, editor, reviewForm } from "../parts/review.js";
import { empty, failure, loading, notice } from "../parts/states.js";

/** @typedef {import("../parts/review.js").Hunks} Hunks */

/** The patch from an object to a text. @param {Json} original @param {string} text @returns {Promise<Json>} */
async function changesOf(original, text) {
  const objects = await own("objects", { body: text });
  const identity = (/** @type {Item} */ { apiVersion, kind, metadata }) => [apiVersion, kind, metadata?.namespace, metadata?.name].filter(Boolean).join(" ");
  if (objects.length !== 1 || identity(objects[0]) !== identity(original)) throw new Error(`The text must be the one object ${identity(original)}. Apply YAML creates others.`);
  // Both sides have passed through YAML and have their keys in the same order.
  const [before] = await own("objects", { body: await own("yaml", { body: original }) });
  return mergePatchOf(before, objects[0]) ?? {};
}

/** The API repeats the whole patched object before the cause of a refusal. @param {Error} error @returns {never} */
function withoutEcho(error) {
  error.message = error.message.replace(/^.*? is invalid: patch: Invalid value: "\{.*\}": /s, "");
  throw error;
}

/**
 * The dry run of a merge patch, and the function that applies it unless its effect has changed since.
 * @param {Subject} subject @param {Item} original what the user began with @param {Json} changes
 * @param {(current: Item, result: Item) => Promise<Hunks>} compare
 */
export async function reviewPatch({ kind, signal }, original, changes, compare) {
  const { before, after, warnings, commit } = await preview(kind, original, merging(pathOf(kind, original), changes)).catch(withoutEcho);
  const current = before ?? original;
  if (current.metadata.uid !== original.metadata.uid) warnings.push("The object was deleted and created again since you opened the editor. Your changes apply to the new one.");
  // A merge patch replaces a list as a whole.
  const undone = collisions(changes, mergePatchOf(editable(original), editable(current)));
  for (const field of undone) warnings.push(`${field} has changed since you opened the editor. Applying undoes that change.`);
  const hunks = await compare(current, after);
  const apply = async () => {
    await commit().catch(withoutEcho);
    toast(`Saved ${original.metadata.name}.`);
    finishInput(signal, pageOf(kind, original.metadata));
  };
  return { view: diffView(hunks, warnings), apply: hunks.length ? apply : undefined };
}

/** @param {Item} object */
export function managedNotice(object) {
  const owner = object.metadata.ownerReferences?.find(({ controller }) => controller);
  return owner && notice("warn", `${owner.kind} ${owner.name} manages this object and may undo a change.`);
}

/** @param {Subject} subject */
export const cancelLink = ({ kind, object }) => h("a", { class: "button", href: pageOf(kind, object.metadata) }, "Cancel");

/** @param {Subject} subject @param {Item} original @param {string} text */
function form(subject, original, text) {
  const area = editor(text);
  const review = async () => reviewPatch(subject, original, await changesOf(editable(original), area.value), (current, result) => difference(current, result, true));
  guardInput(() => area.value !== text);
  return [managedNotice(subject.object), reviewForm(area, review, cancelLink(subject))];
}

/** @param {Subject} subject */
export function editTab(subject) {
  const content = h("div", { class: "fill" });
  const show = (/** @type {Child} */ view) => content.replaceChildren(h("div", { class: "fill" }, view));
  const open = async () => {
    const original = subject.object;
    show(loading("YAML"));
    const text = await own("yaml", { body: editable(original) }).catch((error) => show(failure(error)));
    if (text && !subject.signal.aborted) show(form(subject, original, text));
  };
  if (isSecret(subject.object)) show(empty("Editing a Secret shows its values.", h("button", { onclick: open }, "Reveal and edit")));
  else open();
  return content;
}
