// The first tab of an object: its main fields, conditions, related objects and events.

import { can } from "../lib/access.js";
import { h, patch, repeat, throttle } from "../lib/dom.js";
import { bytes, entries, selectorText, toText } from "../lib/format.js";
import { backupOf, conditionTone, containersOf, podSelector, replicationOf, statusOf, toneOf } from "../lib/health.js";
import { builtIn } from "../lib/kinds.js";
import { Live } from "../lib/live.js";
import { conceal, decode, isSecret, LAST_APPLIED } from "../lib/secrets.js";
import { containerCards } from "../parts/containers.js";
import { eventTable, newestFirst } from "../parts/events.js";
import { measureNodes, meters } from "../parts/nodes.js";
import { followDependents, ownersOf, podCard, podsOf } from "../parts/related.js";
import { rulesCard } from "../parts/rules.js";
import { ago, card, facts, link, state, substitute, table } from "../parts/states.js";

const EVENTS_MAX = 50;
/** Characters of a value that are shown; the YAML has all of them. */
const VALUE_MAX = 20_000;

/** @param {Child[]} texts */
const chips = (texts) => texts.map((text) => h("span", { class: "chip" }, text));
/** @param {Item} object */
const addresses = (object) => entries(object.status?.loadBalancer?.ingress).map(({ ip, hostname }) => ip ?? hostname).join(", ");

/** @param {Item} claim @returns {[string, Child][]} */
function backupFacts(claim) {
  const { isOff, time, problem } = backupOf(claim);
  return [
    ["Backups", isOff && "off"],
    ["Last backup", ago(time) || (!isOff && "–")],
    ["Latest backup attempt", problem && state("warn", problem)],
  ];
}

/** The fields that people look for first. @type {Record<string, (object: Item) => [string, Child][]>} */
const FIELDS = {
  pods: ({ spec, status }) => [
    ["Node", spec.nodeName && link({ kind: "Node", name: spec.nodeName }, undefined)],
    ["Addresses", entries(status.podIPs).map(({ ip }) => ip).join(", ")],
    ["Service account", spec.serviceAccountName],
    ["Quality of service", status.qosClass],
  ],
  services: (service) => [
    ["Type", service.spec.type],
    ["Cluster address", service.spec.clusterIPs?.join(", ") ?? service.spec.externalName],
    ["External address", addresses(service)],
    ["Ports", chips(entries(service.spec.ports).map(({ port, protocol, targetPort, nodePort }) => `${port}/${protocol} → ${targetPort}${nodePort ? `, node port ${nodePort}` : ""}`))],
  ],
  "ingresses.networking.k8s.io": (ingress) => [
    ["Class", ingress.spec?.ingressClassName],
    ["Address", addresses(ingress)],
  ],
  nodes: ({ spec, status }) => [
    ["Addresses", entries(status.addresses).map(({ address }) => address).join(", ")],
    ["System", ["osImage", "kernelVersion", "architecture"].map((key) => status.nodeInfo?.[key]).filter(Boolean).join(", ")],
    ["Version", status.nodeInfo?.kubeletVersion],
    ["Taints", chips(entries(spec.taints).map(({ key, value, effect }) => `${key}${value ? `=${value}` : ""}:${effect}`))],
  ],
  persistentvolumeclaims: (claim) => [
    ["Size", claim.status.capacity?.storage ?? claim.spec.resources?.requests?.storage],
    ["Storage class", claim.spec.storageClassName],
    ["Volume", claim.spec.volumeName && link({ kind: "PersistentVolume", name: claim.spec.volumeName }, undefined)],
    ...backupFacts(claim),
  ],
  "cronjobs.batch": ({ spec, status }) => [["Schedule", spec.schedule], ["Last run", ago(status?.lastScheduleTime)]],
  secrets: ({ type }) => [["Type", type]],
  events: ({ involvedObject, reason, message }) => [["Object", link(involvedObject, involvedObject.namespace)], ["Reason", reason], ["Message", message]],
};

/** @param {Kind} kind @param {Item} object @param {Owner[]} owners */
function summaryCard(kind, object, owners) {
  const { namespace, creationTimestamp, labels = {}, annotations = {} } = conceal(object).metadata;
  const notes = Object.entries(annotations).filter(([key]) => key !== LAST_APPLIED);
  return card("Summary", facts([
    ["Created", ago(creationTimestamp)],
    ["Owners", owners.map((owner, index) => [index > 0 && ", ", link(owner, namespace, `${owner.kind} ${owner.name}`)])],
    ...(FIELDS[kind.id]?.(object) ?? []),
    ["Images", chips(entries(object.spec?.template?.spec?.containers).map(({ image }) => toText(image)))],
    ["Selector", podSelector(object) && chips([selectorText(podSelector(object))])],
    ["Labels", chips(Object.entries(labels).map(([key, value]) => `${key}=${value}`))],
    ["Annotations", notes.length > 0 && h("details", {}, h("summary", {}, `Show ${notes.length}`), facts(notes.map(([key, value]) => [key, value.slice(0, VALUE_MAX) || "–"])))],
  ]));
}

/** @param {Item} volume */
function replicationCard(volume) {
  const { nodes, health, detail } = replicationOf(volume);
  const [primary, secondary] = nodes.map((name) => link({ kind: "Node", name }, undefined));
  return health && card("Replication", facts([["Health", state(health.tone, health.text)], ["Detail", detail], ["Primary copy", primary], ["Second copy", secondary]]));
}

/** @param {Item} pod */
function containerCard(pod) {
  const row = (/** @type {Json} */ { name, image, resources }) => {
    const { state: { running, waiting, terminated } = /** @type {Json} */ ({}), ready, restartCount = 0, lastState } = statusOf(pod, name) ?? {};
    const word = running ? (ready ? "Running" : "Not ready") : ((waiting ?? terminated)?.reason ?? "Pending");
    const amount = (/** @type {string} */ key) => `${resources?.requests?.[key] ?? "–"} / ${resources?.limits?.[key] ?? "–"}`;
    const last = lastState?.terminated && h("span", { class: "muted" }, ` (${lastState.terminated.reason}, code ${lastState.terminated.exitCode})`);
    return [name, image, state(running && !ready ? "warn" : toneOf(word), word), [restartCount, last], amount("cpu"), amount("memory")];
  };
  return card("Containers", table(["Name", "Image", "Status", "Restarts", "CPU request / limit", "Memory request / limit"], containersOf(pod).map(row)));
}

/** @param {Item} object */
function conditionCard(object) {
  // Gateway API's routes have conditions for each of their parents.
  const all = [object.status, ...entries(object.status?.parents)].flatMap((holder) => entries(holder?.conditions));
  const row = (/** @type {Json} */ one) => [
    toText(one.type),
    state(conditionTone(one), toText(one.status)),
    h("span", { class: "message" }, [one.reason, one.message].map(toText).filter(Boolean).join(": ")),
    ago(toText(one.lastTransitionTime)),
  ];
  return all.length > 0 && card("Conditions", table(["Condition", "Status", "Reason", "Since"], all.map(row)));
}

/** @param {Item} object @param {Set<string>} revealed the keys of a Secret that are shown @param {() => void} changed */
function dataCard(object, revealed, changed) {
  const code = (/** @type {string} */ text) => h("pre", { class: "code", tabindex: 0 }, text.length > VALUE_MAX ? `${text.slice(0, VALUE_MAX)}…` : text);
  const encoded = (/** @type {string} */ value) => code(decode(value) ?? `${bytes(atob(value).length)} of binary data`);
  /** @param {[string, string]} entry @returns {[string, Child]} */
  const secret = ([key, value]) => {
    const [isShown, verb] = revealed.has(key) ? [true, "Hide"] : [false, "Reveal"];
    const onclick = () => {
      if (!revealed.delete(key)) revealed.add(key);
      changed();
    };
    return [key, [h("button", { "aria-label": `${verb} ${key}`, onclick }, verb), isShown && encoded(value ?? "")]];
  };
  /** @param {Labels | undefined} values @param {(value: string) => Child} show @returns {[string, Child][]} */
  const shown = (values, show) => Object.entries(values ?? {}).map(([key, value]) => [key, show(value ?? "")]);
  const rows = isSecret(object)
    ? Object.entries(object.data ?? {}).map(secret)
    : [...shown(object.data, code), ...shown(object.binaryData, encoded)];
  return card("Data", rows.length ? facts(rows) : h("p", { class: "muted" }, "It has no keys."));
}

/** @param {Subject} subject */
export function detailsTab(subject) {
  const { kind, signal } = subject;
  const { name, namespace, uid } = subject.object.metadata;
  const content = h("div", { class: "stack" });
  const isNode = kind.id === "nodes";
  /** @type {Set<string>} */
  const revealed = new Set();
  let owners = subject.object.metadata.ownerReferences ?? [];

  /** That of a claim. @type {Live | undefined} */
  let volume;

  const draw = throttle(200, () => {
    const { object } = subject;
    // Nodes name themselves in events, without their UID.
    const own = newestFirst(events.list.filter(({ involvedObject }) => isNode || !involvedObject.uid || involvedObject.uid === uid));
    const noEvents = h("p", { class: "muted" }, "There are no recent events.");
    patch(
      content,
      summaryCard(kind, object, owners),
      measured && card("Usage", facts(meters(object, measured))),
      kind.id === "persistentvolumes" ? replicationCard(object) : volume?.list[0] && replicationCard(volume.list[0]),
      kind.id === "pods" && containerCard(object),
      ["secrets", "configmaps"].includes(kind.id) && dataCard(object, revealed, draw),
      rulesCard(kind, object),
      pods && podCard(pods, isNode),
      containerCards(kind, object),
      conditionCard(object),
      card("Events", substitute(events, "events", noEvents) ?? (own.length ? eventTable(own.slice(0, EVENTS_MAX), false) : noEvents)),
      dependents(),
    );
  });
  const fields = `involvedObject.kind=${kind.kind},involvedObject.name=${name.replace(/[\\,=]/g, "\\$&")}`;
  const events = new Live(builtIn("events"), { namespace, fields, max: 500 }, signal, draw);
  const selection = podsOf(subject.object);
  const pods = selection && new Live(builtIn("pods"), selection, signal, draw);
  const dependents = followDependents(subject, draw);
  const measured = isNode ? measureNodes(() => [subject.object], signal, draw) : undefined;
  ownersOf(subject.object).then((found) => {
    owners = found;
    draw();
  });
  const volumeName = kind.id === "persistentvolumeclaims" && subject.object.spec.volumeName;
  if (volumeName) {
    can("list", builtIn("persistentvolumes"), undefined).then((isAllowed) => {
      if (isAllowed) volume = new Live(builtIn("persistentvolumes"), { name: volumeName }, signal, draw);
    });
  }
  subject.observe(draw);
  // Ages advance.
  repeat(5000, signal, draw);
  return content;
}
