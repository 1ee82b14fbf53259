// Pasted YAML, applied on the server as `kubectl apply --server-side` does.

import { codeOf, messageOf, own, query, request } from "../lib/api.js";
import { h, sleep } from "../lib/dom.js";
import { plural } from "../lib/format.js";
import { apiPath, kindOf, loadKinds, pageOf } from "../lib/kinds.js";
import { guardInput, inNamespace, navigate } from "../lib/router.js";
import { toast } from "../parts/dialog.js";
import { difference, diffView, editor, reviewForm } from "../parts/review.js";
import { checkbox, notice, page, state } from "../parts/states.js";

/** How long a kind may take to be served after its definition was applied. */
const DEFINITION_TRIES = 20;

/** @typedef {{namespace: string, force: boolean}} Options */

/** @param {Item} object */
const titleOf = ({ kind, metadata }) => `${kind} ${metadata?.name ?? metadata?.generateName ?? ""}`;

/** @param {Item} object @param {Options} options */
function locate(object, { namespace }) {
  const known = kindOf(object);
  if (!known) throw new Error(`The cluster has no kind ${object.kind} in ${object.apiVersion}. Check the spelling, or install its CustomResourceDefinition.`);
  const { name, generateName } = object.metadata ?? {};
  if (!name && !generateName) throw new Error("metadata.name is required.");
  const kind = { ...known, apiVersion: object.apiVersion };
  return { kind, name, path: apiPath(kind, object.metadata.namespace ?? namespace, name) };
}

/** @param {Item} object @param {Options} options @param {string[]} [warnings] requests a dry run @returns {Promise<Item>} */
function send(object, options, warnings) {
  const { name, path } = locate(object, options);
  const parameters = { fieldManager: "coracle-dashboard", fieldValidation: "Strict", dryRun: warnings && "All" };
  // The output of `kubectl get` has fields that an apply must not carry.
  const body = { ...object, metadata: { ...object.metadata, managedFields: undefined, resourceVersion: undefined, uid: undefined, creationTimestamp: undefined } };
  if (!name) return request(path + query(parameters), { body, warnings });
  return request(path + query({ ...parameters, force: options.force }), { method: "PATCH", type: "application/apply-patch+yaml", body, warnings });
}

/** Whether an object needs a namespace or a definition that an earlier one of the text creates. @param {Item} object @param {Item[]} created @param {Options} options */
function dependsOn(object, created, options) {
  const namespace = kindOf(object)?.namespaced && (object.metadata?.namespace ?? options.namespace);
  const defines = (/** @type {Item} */ { spec }) => spec.names.kind === object.kind && object.apiVersion.startsWith(`${spec.group}/`);
  return created.find((one) => (one.kind === "Namespace" && one.metadata.name === namespace) || (one.kind === "CustomResourceDefinition" && defines(one)));
}

/** @param {Item} object @param {Item[]} created what the earlier objects create; this one is added @param {Options} options @returns {Promise<{tone: Tone, verdict: string, view: Child}>} */
async function dryRun(object, created, options) {
  const needed = dependsOn(object, created, options);
  if (needed) return { tone: "warn", verdict: "new, not checked", view: [h("p", { class: "muted" }, `The server can check it only after ${titleOf(needed)} exists.`), diffView(await difference(null, object))] };
  try {
    const { name, path } = locate(object, options);
    /** @type {string[]} */
    const warnings = [];
    const before = name ? await request(path).catch((error) => (codeOf(error) === 404 ? null : Promise.reject(error))) : null;
    const after = await send(object, options, warnings);
    const hunks = await difference(before, after);
    if (!before) created.push(after);
    const place = after.metadata.namespace ? ` in ${after.metadata.namespace}` : "";
    return { tone: hunks.length ? "good" : "idle", verdict: `${!before ? "new" : hunks.length ? "changed" : "unchanged"}${place}`, view: diffView(hunks, warnings) };
  } catch (error) {
    const hint = codeOf(error) === 409 && h("p", {}, "To change these fields anyway, go back and select “Take over fields”.");
    return { tone: "bad", verdict: "refused", view: notice("bad", h("p", { class: "message" }, messageOf(error)), hint) };
  }
}

/** @param {Item[]} objects @param {Options} options */
async function applyAll(objects, options) {
  /** @type {Item[]} */
  const applied = [];
  for (const object of objects) {
    try {
      for (let tries = 0; !kindOf(object) && tries < DEFINITION_TRIES; tries++) await sleep(250).then(loadKinds);
      applied.push(await send(object, options));
    } catch (error) {
      const done = applied.length ? `Applied before it: ${applied.map(titleOf).join(", ")}.` : "Nothing was applied.";
      throw new Error(`${titleOf(object)}: ${messageOf(error)}\n${done}`, { cause: error });
    }
  }
  guardInput(() => false);
  toast(`Applied ${plural(applied.length, "object")}.`);
  const kind = applied.length === 1 && kindOf(applied[0]);
  navigate(kind ? pageOf(kind, applied[0].metadata) : inNamespace("/applications", applied.findLast(({ metadata }) => metadata.namespace)?.metadata.namespace ?? ""));
}

/** @param {Visit} visit */
export function applyView({ namespace }) {
  const area = editor("", "Paste one or more objects, separated by ---");
  const options = { namespace: namespace || "default", force: false };
  const review = async () => {
    /** @type {[Item[], void]} */
    const [objects] = await Promise.all([own("objects", { body: area.value }), loadKinds()]);
    if (!objects.length) throw new Error("The text contains no object.");
    /** @type {Item[]} */
    const created = [];
    const results = [];
    for (const object of objects) results.push({ object, ...(await dryRun(object, created, options)) });
    const isRefused = results.some(({ tone }) => tone === "bad");
    const view = results.map(({ object, tone, verdict, view }) => h("details", { open: tone === "bad" || !isRefused }, h("summary", {}, h("strong", {}, titleOf(object)), " ", state(tone, verdict)), view));
    return { view: [isRefused && h("p", {}, "Nothing is applied while an object is refused."), view], apply: isRefused ? undefined : () => applyAll(objects, options) };
  };
  area.dataset.focus = "";
  guardInput(() => area.value.trim() !== "");
  const force = checkbox("Take over fields that other tools manage", false, (checked) => (options.force = checked));
  return page("Apply YAML", h("p", { class: "muted" }, `Objects without a namespace go to ${options.namespace}.`), reviewForm(area, review, force));
}
