// Pasted YAML, applied on the server as `kubectl apply --server-side` does.

import { codeOf, messageOf, own, request } from "../lib/api.js";
import { applying, applyNew, createObject, preview, randomSuffix, Unknown } from "../lib/changes.js";
import { h, sleep } from "../lib/dom.js";
import { entries, plural } from "../lib/format.js";
import { apiPath, builtIn, kindOf, loadKinds, pageOf, pathOf } from "../lib/kinds.js";
import { finishInput, guardInput, inNamespace } from "../lib/router.js";
import { toast } from "../parts/dialog.js";
import { difference, diffView, editor, reviewForm } from "../parts/review.js";
import { checkbox, notice, page, state } from "../parts/states.js";

/** How long a kind may take to be served after its definition was applied. */
const DEFINITION_TRIES = 20;
const DEFAULT_NAMESPACE = "default";
/** Every cluster has these namespaces. They stand in for one that does not exist yet, to which a policy that refuses in only one may or may not apply. */
const STAND_INS = [DEFAULT_NAMESPACE, "kube-public"];
/** A controller creates these in every new namespace, at about the time when the text does. */
const IN_EVERY_NAMESPACE = ["ServiceAccount default", "ConfigMap kube-root-ca.crt"];

/**
 * One object of the text after its dry run. A refused one has no `commit`.
 * @typedef {{object: Item, tone: Tone, verdict: string, view: Child, isNew?: boolean, check?: () => Promise<unknown>, commit?: () => Promise<Item>}} Step
 * @typedef {{namespace: string, force: boolean}} Options
 */

/** @param {Item} object */
const titleOf = ({ kind, metadata }) => `${kind} ${metadata?.name ?? metadata?.generateName ?? ""}`;

/** The object's kind in the version that the text uses. @param {Item} object */
function servedKind(object) {
  const known = kindOf(object);
  if (!known) throw new Error(`The cluster has no kind ${object.kind} in ${object.apiVersion}. Check the spelling, or install its CustomResourceDefinition.`);
  return { ...known, apiVersion: object.apiVersion };
}

/** The object with the name and the namespace that the review shows. @param {Item} pasted @param {boolean} isNamespaced @param {Options} options @returns {Json} */
function settle(pasted, isNamespaced, options) {
  const { name, generateName, namespace } = pasted.metadata ?? {};
  if (!name && !generateName) throw new Error("metadata.name is required.");
  const identity = { name: name || String(generateName).slice(0, 58) + randomSuffix(), namespace: isNamespaced ? namespace || options.namespace : undefined };
  // The output of `kubectl get` has fields that an apply must not carry.
  return { ...pasted, metadata: { ...pasted.metadata, ...identity, managedFields: undefined, resourceVersion: undefined, uid: undefined, creationTimestamp: undefined } };
}

/** Returns how far it was checked, and throws if the object is invalid. @param {Item} object whose namespace does not exist yet */
async function checkElsewhere(object) {
  const { namespace } = object.metadata;
  const failures = [];
  for (const standIn of STAND_INS) {
    const copy = { ...object, metadata: { ...object.metadata, namespace: standIn } };
    const error = await createObject(servedKind(object), copy, { isDryRun: true }).then(() => null, (error) => error);
    // The server validates an object before it finds that its name is taken.
    if (!error || codeOf(error) === 409) {
      const note = `It is valid in the namespace ${standIn}. The policies of ${namespace} apply only once that exists.`;
      return { verdict: "partly checked", note: failures.length ? `${note} They may refuse it, as those of ${DEFAULT_NAMESPACE} do: ${messageOf(failures[0])}` : note };
    }
    if (![400, 403, 404, 422].includes(codeOf(error))) throw error;
    failures.push(error);
  }
  const tried = `in the namespaces ${STAND_INS.join(" and ")}`;
  const invalid = failures.findLast((error) => [400, 422].includes(codeOf(error)));
  if (invalid) throw new Error(`${messageOf(invalid)}\nIt was checked ${tried}. To check it in ${namespace}, apply that namespace first.`, { cause: invalid });
  // The quotas, accounts and roles of those namespaces do not apply to the new one.
  return { verdict: "not checked", note: `It could not be checked ${tried}: ${messageOf(failures[0])}` };
}

/** @param {Item} object @param {Item} definition of its kind, which does not exist yet @param {boolean} isNamespaceNew */
async function checkAgainst(object, definition, isNamespaceNew) {
  const served = entries(definition.spec.versions).filter(({ served }) => served).map(({ name }) => `${definition.spec.group}/${name}`);
  if (!served.includes(object.apiVersion)) throw new Error(`${titleOf(definition)} does not serve ${object.apiVersion}. It serves: ${served.join(", ")}.`);
  const { namespace } = object.metadata;
  if (namespace && !isNamespaceNew) await request(apiPath(builtIn("namespaces"), "", namespace)).catch((error) => codeOf(error) === 403 || Promise.reject(error));
  return { verdict: "not checked", note: `The server can check it only after ${titleOf(definition)} exists.` };
}

/** @param {Item} pasted @param {Step[]} earlier @param {Options} options @returns {Promise<Step>} */
async function dryRun(pasted, earlier, options) {
  const created = earlier.filter(({ isNew }) => isNew).map(({ object }) => object);
  const defines = (/** @type {Item} */ { spec }) => spec.names.kind === pasted.kind && pasted.apiVersion.startsWith(`${spec.group}/`);
  const definition = created.find((one) => one.kind === "CustomResourceDefinition" && defines(one));
  const object = settle(pasted, definition ? definition.spec.scope === "Namespaced" : servedKind(pasted).namespaced, options);
  const identity = (/** @type {Item} */ one) => [one.apiVersion.replace(/[^/]*$/, ""), titleOf(one), one.metadata?.namespace].join();
  if (earlier.some((step) => identity(step.object) === identity(object))) throw new Error("The text has this object twice. Remove one of them.");
  /** @param {Kind} kind @returns {import("../lib/changes.js").Sender} */
  const sender = (kind) => (pasted.metadata.name ? applying(pathOf(kind, object), object, options.force) : (_, mode) => createObject(kind, object, mode));
  const { namespace } = object.metadata;
  const isNamespaceNew = created.some(({ kind, metadata }) => kind === "Namespace" && metadata.name === namespace);
  if (!definition && !isNamespaceNew) {
    const { before, after, warnings, check, commit } = await preview(servedKind(object), object, sender(servedKind(object)));
    const hunks = await difference(before, after);
    const verdict = `${!before ? "new" : hunks.length ? "changed" : "unchanged"}${namespace ? ` in ${namespace}` : ""}`;
    return { object, tone: hunks.length ? "good" : "idle", verdict, view: diffView(hunks, warnings), isNew: !before, check, commit };
  }
  const { verdict, note } = await (definition ? checkAgainst(object, definition, isNamespaceNew) : checkElsewhere(object));
  const commit = async () => {
    for (let tries = 0; !kindOf(object) && tries < DEFINITION_TRIES; tries++) await sleep(250).then(loadKinds);
    const kind = servedKind(object);
    return IN_EVERY_NAMESPACE.includes(titleOf(object)) ? sender(kind)({}) : applyNew(kind, object, sender(kind));
  };
  const view = [h("p", { class: "muted" }, note), diffView(await difference(null, object))];
  return { object, tone: "warn", verdict: `new, ${verdict}${namespace ? `; goes to ${namespace}` : ""}`, view, isNew: true, commit };
}

/** @param {Item} object @param {unknown} error @returns {Step} */
function refused(object, error) {
  const hint = codeOf(error) === 409 && h("p", {}, "To change these fields anyway, go back and select “Take over fields”.");
  return { object, tone: "bad", verdict: "refused", view: notice("bad", h("p", { class: "message" }, messageOf(error)), hint) };
}

/** Continues after the objects in `applied`, and appends to it. @param {Step[]} steps @param {Item[]} applied @param {AbortSignal} signal */
async function applyAll(steps, applied, signal) {
  /** @param {Step} step */
  const failed = ({ object }) => (/** @type {unknown} */ error) => {
    const none = error instanceof Unknown ? "Nothing else was applied." : "Nothing was applied.";
    const done = applied.length ? `Applied before it: ${applied.map(titleOf).join(", ")}.` : none;
    throw new Error(`${titleOf(object)}: ${messageOf(error)}\n${done}`, { cause: error });
  };
  const left = steps.slice(applied.length);
  for (const step of left) await step.check?.().catch(failed(step));
  for (const step of left) if (step.commit) applied.push(await step.commit().catch(failed(step)));
  toast(`Applied ${plural(applied.length, "object")}.`);
  const kind = applied.length === 1 && kindOf(applied[0]);
  finishInput(signal, kind ? pageOf(kind, applied[0].metadata) : inNamespace("/applications", applied.findLast(({ metadata }) => metadata.namespace)?.metadata.namespace ?? ""));
}

/** The text area of the latest view, whose text passes to the view of another namespace. @type {HTMLTextAreaElement | undefined} */
let latest;

/** @param {Visit} visit */
export function applyView({ namespace: chosen, signal }) {
  const area = (latest = editor(latest?.isConnected ? latest.value : "", "Paste one or more objects, separated by ---"));
  const namespace = chosen || DEFAULT_NAMESPACE;
  let force = false;
  const review = async () => {
    const options = { namespace, force };
    /** @type {[Item[], void]} */
    const [objects] = await Promise.all([own("objects", { body: area.value }), loadKinds()]);
    if (!objects.length) throw new Error("The text contains no object.");
    /** @type {Step[]} */
    const steps = [];
    for (const object of objects) steps.push(await dryRun(object, steps, options).catch((error) => refused(object, error)));
    const isRefused = steps.some(({ commit }) => !commit);
    const view = steps.map(({ object, tone, verdict, view }) => h("details", { open: tone === "bad" || !isRefused }, h("summary", {}, h("strong", {}, titleOf(object)), " ", state(tone, verdict)), view));
    /** @type {Item[]} */
    const applied = [];
    return { view: [isRefused && h("p", {}, "Nothing is applied while an object is refused."), view], apply: isRefused ? undefined : () => applyAll(steps, applied, signal) };
  };
  area.dataset.focus = "";
  guardInput(() => area.value.trim() !== "", location.pathname);
  const takeOver = checkbox("Take over fields that other tools manage", false, (checked) => (force = checked));
  const view = page("Apply YAML", h("p", { class: "muted" }, `Objects without a namespace go to ${namespace}.`), reviewForm(area, review, takeOver));
  view.dataset.namespace = namespace;
  return view;
}
