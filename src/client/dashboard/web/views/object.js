// The page of one object: its state, its findings, its actions, and the tabs that suit its kind and the user's rights.

import { can } from "../lib/access.js";
import { ApiError, messageOf } from "../lib/api.js";
import { bySubject, concerns, Diagnosis, idOf, worstTone } from "../lib/diagnosis.js";
import { h, patch, throttle } from "../lib/dom.js";
import { SOURCES } from "../lib/graph.js";
import { podSelector, stateOf } from "../lib/health.js";
import { mayReadHistory } from "../lib/history.js";
import { builtIn, pageOf } from "../lib/kinds.js";
import { keyOf, Live } from "../lib/live.js";
import { hasInput, inNamespace } from "../lib/router.js";
import { actionsOf } from "../parts/actions.js";
import { toast } from "../parts/dialog.js";
import { buttonsOf, failedNotice, findingList, uncheckedNotice } from "../parts/findings.js";
import { failure, loading, notice, page, state } from "../parts/states.js";
import { applicationTab } from "./applications.js";
import { dataTab } from "./data.js";
import { deletedTab, hasDeletedPods, mayReadDeleted, remainsOf, withDeletedPods } from "./deleted.js";
import { detailsTab } from "./details.js";
import { editTab } from "./edit.js";
import { historyTab } from "./history.js";
import { logsTab } from "./logs.js";
import { shellTab } from "./shell.js";
import { usageTab } from "./usage.js";
import { yamlTab } from "./yaml.js";

/** The kinds outside namespaces that the rules judge. All but a namespace need a diagnosis of the whole cluster. */
const JUDGED_CLUSTER_KINDS = [
  "namespaces", "nodes", "apiservices.apiregistration.k8s.io", "clusterissuers.cert-manager.io",
  "validatingwebhookconfigurations.admissionregistration.k8s.io", "mutatingwebhookconfigurations.admissionregistration.k8s.io",
];

/** @typedef {{id: string, title: string, view: (subject: Subject) => HTMLElement, suits: boolean, isAllowed?: Promise<boolean>}} Tab */

/** @param {Kind} kind @param {Item} object @returns {Tab[]} */
function tabsOf(kind, object) {
  const { namespace, name } = object.metadata;
  const [pods, isPod] = [builtIn("pods"), kind.id === "pods"];
  const pod = isPod ? name : "";
  const hasHistory = SOURCES.includes(kind.id) || kind.id === "nodes";
  // A WebSocket is opened with GET, and the API requires `create` as well.
  const mayExec = async () => (await Promise.all(["get", "create"].map((verb) => can(verb, pods, namespace, pod, "exec")))).every(Boolean);
  return [
    { id: "", title: "Details", view: detailsTab, suits: true },
    { id: "application", title: "Application", view: (/** @type {Subject} */ subject) => withDeletedPods(subject, applicationTab(subject)), suits: SOURCES.includes(kind.id) },
    { id: "logs", title: "Logs", view: logsTab, suits: isPod || Boolean(podSelector(object)), isAllowed: can("get", pods, namespace, pod, "log") },
    { id: "deleted", title: isPod ? "" : "Deleted pods", view: deletedTab, suits: hasDeletedPods(kind), isAllowed: hasDeletedPods(kind) ? mayReadDeleted(kind, object) : undefined },
    { id: "shell", title: "Shell", view: shellTab, suits: isPod, isAllowed: mayExec() },
    { id: "usage", title: "Usage", view: usageTab, suits: isPod, isAllowed: can("get", { ...pods, group: "metrics.k8s.io" }, namespace, pod) },
    { id: "history", title: "History", view: historyTab, suits: hasHistory, isAllowed: hasHistory ? mayReadHistory(namespace ? { namespace } : { node: name }) : undefined },
    { id: "data", title: "Edit data", view: dataTab, suits: ["configmaps", "secrets"].includes(kind.id), isAllowed: can("patch", kind, namespace, name) },
    { id: "yaml", title: "YAML", view: yamlTab, suits: true },
    { id: "edit", title: "", view: editTab, suits: kind.verbs.includes("patch"), isAllowed: can("patch", kind, namespace, name) },
  ].filter(({ suits }) => suits);
}

/** @param {Kind} kind @param {string} namespace @param {string} name @param {Visit} visit */
export function objectView(kind, namespace, name, visit) {
  const [status, buttons, tabs, gone] = [h("div"), h("div", { class: "toolbar end" }), h("nav", { class: "tabs", "aria-label": "Views of this object" }), h("div")];
  const content = h("div", { class: "tab" }, loading(name));
  const wanted = visit.parameters.get("tab") ?? "";
  /** @type {Subject | undefined} */
  let subject;
  /** @type {(() => void)[]} */
  let listeners = [];
  let replaced = new AbortController();
  const problems = h("div", { class: "slot" });
  /** Only the first tab shows findings. @type {Diagnosis | undefined} */
  let diagnosis;
  /** @type {Finding[]} */
  let findings = [];
  /** What is shown while the object does not exist. @type {HTMLElement | undefined} */
  let remains;
  /** Whether the tab was opened for an earlier object of this name. */
  let isRecreated = false;
  /** The labels of the actions that wait for a response. @type {Set<string>} */
  const running = new Set();

  /** Also when another object has taken the name, as the pods of a StatefulSet do. @param {Item} object */
  const open = async (object) => {
    replaced.abort();
    replaced = new AbortController();
    listeners = [];
    isRecreated = false;
    const observe = (/** @type {() => void} */ listener) => {
      listeners.push(listener);
      listener();
    };
    const opened = (subject = { ...visit, signal: AbortSignal.any([visit.signal, replaced.signal]), kind, object, observe });
    const all = tabsOf(kind, object);
    const allowed = await Promise.all(all.map(({ isAllowed }) => isAllowed ?? true));
    if (opened.signal.aborted) return;
    const offered = all.filter((_, index) => allowed[index]);
    const current = wanted === "edit" ? "yaml" : wanted;
    patch(tabs, offered.map(({ id, title }) => title && h("a", { href: pageOf(kind, object.metadata, { tab: id }), "aria-current": id === current && "page" }, title)));
    const refused = all.some(({ id }) => id === wanted) ? new ApiError(403, "", `Your roles do not allow “${wanted}” on ${name}.`) : new ApiError(404, "", `A ${kind.kind} has no view “${wanted}”.`);
    content.replaceChildren(offered.find(({ id }) => id === wanted)?.view(opened) ?? failure(refused));
  };

  /** @param {Item} object */
  const drawActions = async (object) => {
    /** @param {import("../parts/actions.js").Action} action */
    const run = async (action) => {
      if (running.has(action.label)) return;
      running.add(action.label);
      try {
        await action.run(kind, live.items.get(keyOf(object)) ?? object);
      } catch (error) {
        toast(messageOf(error));
      }
      running.delete(action.label);
    };
    const actions = (await actionsOf(kind, object)).filter(({ label }) => label !== "Edit" || wanted !== "edit");
    if (live.list[0] === object) patch(buttons, actions.map((action) => h("button", { class: action.isDestructive && "destructive", "data-key": action.label, onclick: () => run(action) }, action.label)));
  };

  const drawState = () => {
    const { tone, text } = (live.list[0] && stateOf(live.list[0])) ?? {};
    const shown = worstTone(findings) ?? tone;
    patch(status, shown && text && h("span", { class: `pill ${shown}` }, state(shown, text)));
  };

  const drawFindings = async () => {
    const id = idOf({ ...kind, namespace, name });
    const own = (findings = bySubject(diagnosis?.report?.findings ?? []).get(id) ?? []);
    const unchecked = (diagnosis?.report?.unchecked ?? []).filter((one) => concerns(one, namespace, (other) => other === id));
    const links = await buttonsOf(own, visit.signal);
    if (own === findings) patch(problems, failedNotice(diagnosis?.error), findingList(own, links), uncheckedNotice(unchecked));
    drawState();
  };

  const draw = () => {
    const [object] = live.list;
    const isOther = Boolean(subject && object && subject.object.metadata.uid !== object.metadata.uid);
    // Typed text must not be lost, and what is typed into a shell must not go to another pod.
    const keepsTab = hasInput() || wanted === "shell";
    isRecreated ||= isOther && keepsTab;
    const absence = subject && !object && (live.error ? messageOf(live.error) : `This ${kind.kind} was deleted. The page shows its last state.`);
    const warning = absence || (isRecreated && `This ${kind.kind} was deleted and created again after you opened this tab.`);
    patch(gone, warning && notice("warn", warning));
    drawState();
    diagnosis?.refresh();
    if (!object) {
      patch(buttons);
      const missing = new ApiError(404, "", `There is no ${kind.kind} ${name}${namespace && ` in ${namespace}`}. It appears here when it is created.`);
      if (subject || !live.isSettled) return;
      if (live.error) return content.replaceChildren(failure(live.error));
      remains ??= remainsOf({ ...visit, kind, object: { metadata: { namespace, name } } }, failure(missing));
      if (!remains.isConnected) content.replaceChildren(remains);
      return;
    }
    // Plain data, such as a Role or a Secret, has no findings that would be worth a diagnosis.
    const isJudged = kind.namespaced ? object.spec || object.status : JUDGED_CLUSTER_KINDS.includes(kind.id);
    if (!wanted && isJudged) diagnosis ??= new Diagnosis(kind.id === "namespaces" ? name : namespace, visit.signal, drawFindings);
    drawActions(object);
    if (!subject || (isOther && !keepsTab)) return void open(object);
    subject.object = object;
    for (const listener of listeners) listener();
  };
  const live = new Live(kind, { namespace, name }, visit.signal, throttle(200, draw));
  const list = `/r/${kind.id}`;
  // A custom kind may have the name of a built-in one.
  const group = kind.group.includes(".") && !kind.group.endsWith(".k8s.io") && ` of ${kind.group}`;
  const trail = h("p", { class: "trail" }, h("a", { href: inNamespace(list, visit.namespace) }, kind.title), group, namespace && [" / ", h("a", { href: inNamespace(list, namespace) }, namespace)]);
  const view = page(name, [status, buttons], tabs, gone, problems, content);
  view.prepend(trail);
  return view;
}
