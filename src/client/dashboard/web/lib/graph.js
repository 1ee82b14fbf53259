// Applications as graphs: route, Service, workload, pod, volume and node, marked with the findings of a report.

import { basisOf, bySubject, concerns, idOf, isProblem, referenceTo, requestsFail, worstTone } from "./diagnosis.js";
import { entries, plural, shortName } from "./format.js";
import { podSelector, severity, stateOf } from "./health.js";

/** The kinds that graphs are made of, where the cluster has them. */
export const SOURCES = [
  "ingresses.networking.k8s.io",
  ...["httproutes", "grpcroutes", "tlsroutes"].map((name) => `${name}.gateway.networking.k8s.io`),
  "services",
  ...["deployments", "statefulsets", "daemonsets", "replicasets"].map((name) => `${name}.apps`),
  "cronjobs.batch",
  "jobs.batch",
  "horizontalpodautoscalers.autoscaling",
  "pods",
  "persistentvolumeclaims",
];
/** Pods of one workload that are drawn, the worst first. */
const PODS_MAX = 5;
/** @type {Record<string, string>} */
const LABELS = { PersistentVolumeClaim: "Claim", HorizontalPodAutoscaler: "Autoscaler" };
/** What concerns only the applications that have a vertex in the column. Every other unchecked subject concerns all. */
const COLUMN_OF_SUBJECT = new Map([
  ...["routes", "ingressclasses", "gateways", "gatewayclasses", "referencegrants"].map((subject) => /** @type {const} */ ([subject, "route"])),
  ...["persistentvolumes", "storageclasses"].map((subject) => /** @type {const} */ ([subject, "volume"])),
]);

/**
 * The key of a vertex is the ID of its object. `object` is missing for what does not exist, and for a count of further pods.
 * An edge with a tone is broken. `members` are the IDs of an application's objects, drawn or not.
 * @typedef {{key: string, column: string, label: string, name: string, note: string, tone: Tone, object?: Item, isMissing?: boolean, isCause?: boolean}} Vertex
 * @typedef {{from: Vertex, to: Vertex, tone?: Tone}} Edge
 * @typedef {{name: string, namespace: string, vertices: Vertex[], edges: Edge[], members: Set<string>}} Graph
 * @typedef {Graph & {verdict: State, findings: Finding[], unchecked: Unchecked[], basis: string}} Application
 */

/** @param {Labels} selector @param {Labels} labels */
export const matches = (selector, labels = {}) => Object.entries(selector).every(([key, value]) => labels[key] === value);
/** @param {Item} object */
const controllerOf = (object) => object.metadata.ownerReferences?.find((owner) => owner.controller);
/** The pod itself, or the template of a workload. @param {Item} object @returns {Json} */
const templateOf = (object) => (object.kind === "Pod" ? object : (object.spec?.jobTemplate?.spec ?? object.spec)?.template);
/** @param {Item} pod */
const isFinished = (pod) => ["Succeeded", "Failed"].includes(pod.status?.phase);
/** @param {Item} object */
const keyOf = (object) => idOf(referenceTo(object));

/** The graph of one namespace. */
class Builder {
  /** @type {Map<string, Vertex>} */
  vertices = new Map();
  /** @type {Map<string, Edge>} */
  edges = new Map();
  /** The IDs of objects that may not be drawn, with the vertex that stands for them. @type {Map<string, Vertex>} */
  hidden = new Map();
  /** Workloads and pods without one, with the pods that they have. @type {Map<Vertex, Item[]>} */
  workloads = new Map();

  /**
   * @param {string} namespace @param {Item[]} objects
   * @param {Set<string>} known the kinds whose lists are complete, so that an absence is a fact
   * @param {Map<string, Finding[]>} findings by subject
   */
  constructor(namespace, objects, known, findings) {
    this.namespace = namespace;
    this.known = known;
    this.findings = findings;
    this.byName = new Map(objects.map((object) => [`${object.kind}/${object.metadata.name}`, object]));
    const of = (/** @type {string[]} */ ...kinds) => objects.filter(({ kind }) => kinds.includes(kind));
    for (const object of of("Deployment", "StatefulSet", "DaemonSet", "CronJob", "ReplicaSet", "Job")) this.workload(object);
    for (const pod of of("Pod")) this.workloads.get(this.workload(pod))?.push(pod);
    for (const [workload, pods] of this.workloads) this.addPods(workload, pods);
    for (const service of of("Service")) this.addService(service);
    for (const route of of("Ingress", "HTTPRoute", "GRPCRoute", "TLSRoute")) this.addRoute(route);
    for (const autoscaler of of("HorizontalPodAutoscaler")) this.addAutoscaler(autoscaler);
  }

  /** @param {Vertex} vertex */
  add(vertex) {
    const known = this.vertices.get(vertex.key) ?? vertex;
    this.vertices.set(known.key, known);
    return known;
  }

  /** @param {string} column @param {Item} object @param {string} [note] */
  vertex(column, object, note) {
    const { kind, metadata } = object;
    const { tone = "good", text = "" } = stateOf(object) ?? {};
    return this.add({ key: keyOf(object), column, label: LABELS[kind] ?? kind, name: metadata.name, note: note ?? text, tone, object });
  }

  /** @param {string} column @param {string} kind of the core group @param {string} name */
  missing(column, kind, name) {
    const key = idOf({ apiVersion: "v1", kind, namespace: this.namespace, name });
    return this.add({ key, column, label: LABELS[kind] ?? kind, name, note: "does not exist", tone: "idle", isMissing: true });
  }

  /** An object that is known only by reference. @param {string} column @param {Json} reference @param {string | undefined} namespace */
  referenced(column, { apiVersion, kind, name, uid }, namespace, note = "") {
    const object = { apiVersion, kind, metadata: /** @type {Metadata} */ ({ name, namespace, uid }) };
    return this.add({ key: keyOf(object), column, label: kind, name, note, tone: "idle", object });
  }

  /** @param {Vertex} from @param {Vertex} to */
  link(from, to) {
    this.edges.set(`${from.key} ${to.key}`, { from, to });
  }

  /** The vertex of the topmost controller that is a workload. @param {Item} object @returns {Vertex} */
  workload(object) {
    let top = object;
    let owner = controllerOf(top);
    // Owners may form a cycle; real chains have at most two links.
    for (let depth = 0; depth < 2 && owner && ["Pod", "ReplicaSet", "Job"].includes(top.kind); depth++) {
      const next = this.byName.get(`${owner.kind}/${owner.name}`);
      if (!next) break;
      [top, owner] = [next, controllerOf(next)];
    }
    const isForeign = top.kind === "Pod" && owner && owner.kind !== "Node";
    const vertex = isForeign ? this.referenced("workload", owner, this.namespace) : this.vertex(top.kind === "Pod" ? "pod" : "workload", top, top.spec.schedule);
    if (!this.workloads.has(vertex)) this.workloads.set(vertex, []);
    this.hidden.set(keyOf(object), vertex);
    return vertex;
  }

  /** @param {Vertex} workload @param {Item[]} pods */
  addPods(workload, pods) {
    const ranked = pods.map((pod) => ({ pod, rank: worstTone(this.findings.get(keyOf(pod))) ? -1 : severity(stateOf(pod)?.tone) }));
    ranked.sort((a, b) => a.rank - b.rank || a.pod.metadata.name.localeCompare(b.pod.metadata.name, "en", { numeric: true }));
    const shown = ranked.length > PODS_MAX + 1 ? ranked.slice(0, PODS_MAX) : ranked;
    for (const { pod } of shown) {
      const vertex = Object.assign(this.vertex("pod", pod), { name: shortName(pod.metadata.name, workload.name) });
      if (vertex !== workload) this.link(workload, vertex);
      if (pod.spec.nodeName) this.link(vertex, this.referenced("node", { apiVersion: "v1", kind: "Node", name: pod.spec.nodeName }, undefined));
      if (!isFinished(pod)) this.addClaims(vertex, pod);
    }
    if (shown.length < pods.length) {
      this.link(workload, this.add({ key: `more ${workload.key}`, column: "pod", label: "", name: plural(pods.length - shown.length, "more pod"), note: "", tone: "idle" }));
    }
  }

  /** @param {Vertex} from @param {Item} pod */
  addClaims(from, pod) {
    if (!this.known.has("PersistentVolumeClaim")) return;
    for (const volume of entries(pod.spec.volumes)) {
      const name = volume.ephemeral ? `${pod.metadata.name}-${volume.name}` : volume.persistentVolumeClaim?.claimName;
      const claim = this.byName.get(`PersistentVolumeClaim/${name}`);
      const note = claim?.status?.phase === "Bound" ? [claim.status.capacity?.storage, claim.spec.storageClassName].filter(Boolean).join(" · ") : undefined;
      if (name) this.link(from, claim ? this.vertex("volume", claim, note) : this.missing("volume", "PersistentVolumeClaim", name));
    }
  }

  /** @param {Item} service */
  addService(service) {
    const { type, ports, externalName, clusterIP } = service.spec;
    const selector = podSelector(service);
    const words = [selector ? (clusterIP === "None" ? "Headless" : type) : "No selector", entries(ports).map(({ port }) => port).join(", ")];
    const vertex = this.vertex("service", service, type === "ExternalName" ? externalName : words.filter(Boolean).join(" · "));
    // What is behind it is outside of the picture, so its health is unknown.
    if (!selector) return void (vertex.tone = "idle");
    // A finding may name the workload that the selector was meant for.
    const meant = this.findings.get(vertex.key)?.flatMap(({ object, related }) => (object && related && idOf(object) === vertex.key ? idOf(related) : []));
    for (const [workload, pods] of this.workloads) {
      // The template counts for a workload that has no pods now.
      const candidates = [...pods.filter((pod) => !isFinished(pod)), workload.column === "workload" && workload.object && templateOf(workload.object)];
      if (meant?.includes(workload.key) || candidates.some((pod) => pod && matches(selector, pod.metadata?.labels))) this.link(vertex, workload);
    }
  }

  /** @param {Item} route */
  addRoute(route) {
    const { hosts, backends } = describeRoute(route);
    const vertex = this.vertex("route", route, hosts.join(", ") || "any host");
    for (const { name, namespace = this.namespace } of backends) {
      const service = this.byName.get(`Service/${name}`);
      if (namespace !== this.namespace || !this.known.has("Service")) this.link(vertex, this.referenced("service", { apiVersion: "v1", kind: "Service", name }, namespace, `in ${namespace}`));
      else this.link(vertex, service ? this.vertex("service", service) : this.missing("service", "Service", name));
    }
  }

  /** @param {Item} autoscaler */
  addAutoscaler(autoscaler) {
    const { minReplicas = 1, maxReplicas, scaleTargetRef } = autoscaler.spec;
    const vertex = this.vertex("autoscaler", autoscaler, `${minReplicas} to ${plural(maxReplicas, "pod")}`);
    const target = this.byName.get(`${scaleTargetRef.kind}/${scaleTargetRef.name}`);
    const workload = target && this.hidden.get(keyOf(target));
    if (workload) this.link(workload, vertex);
  }
}

/** @param {Item} route @returns {{hosts: string[], backends: {name: string, namespace?: string}[]}} */
function describeRoute({ kind, spec = {} }) {
  const rules = entries(spec.rules);
  if (kind !== "Ingress") {
    const backends = rules.flatMap((rule) => entries(rule.backendRefs)).filter(({ kind = "Service", group = "" }) => kind === "Service" && !group);
    return { hosts: spec.hostnames ?? [], backends };
  }
  const services = entries([spec.defaultBackend, ...rules.flatMap((rule) => entries(rule.http?.paths)).map((path) => path.backend)].map((backend) => backend?.service));
  return { hosts: [...new Set(rules.map((rule) => rule.host).filter(Boolean))], backends: services };
}

/** The connected parts of a graph. Nodes connect nothing, since unrelated applications share them. @param {Builder} graph @returns {Graph[]} */
function split(graph) {
  const parts = new Map([...graph.vertices.values()].filter(({ column }) => column !== "node").map((vertex) => [vertex, new Set([vertex])]));
  for (const { from, to } of graph.edges.values()) {
    const [larger, smaller] = [parts.get(from), parts.get(to)].sort((a, b) => (b?.size ?? 0) - (a?.size ?? 0));
    if (!larger || !smaller || larger === smaller) continue;
    for (const vertex of smaller) parts.set(vertex, larger.add(vertex));
  }
  const edgesOf = Map.groupBy(graph.edges.values(), ({ from }) => parts.get(from));
  const hiddenOf = Map.groupBy(graph.hidden, ([, vertex]) => parts.get(vertex));
  return [...Map.groupBy(parts.keys(), (vertex) => parts.get(vertex))].map(([part, own]) => {
    const edges = edgesOf.get(part) ?? [];
    const vertices = [...new Set([...own, ...edges.map(({ to }) => to)])];
    // A Service of another namespace belongs to an application there.
    const local = own.filter(({ object }) => object?.metadata.namespace === graph.namespace);
    const members = new Set([...local.map(({ key }) => key), ...(hiddenOf.get(part) ?? []).map(([id]) => id)]);
    // Several workloads are named after what joins them.
    const hasSeveral = own.filter(({ column }) => column === "workload").length > 1;
    const namesake = own.find(({ column }) => hasSeveral && column === "route") ?? local[0] ?? own[0];
    return { name: namesake.name, namespace: graph.namespace, vertices, edges, members };
  });
}

/** The edges that a problem breaks: those to what it refers to in vain, or else those between its object and its pods. @param {Edge[]} edges @param {Finding} problem */
function brokenBy(edges, { object, related, affected = [] }) {
  const [cause, target] = [object && idOf(object), related && idOf(related)];
  const failing = new Set([cause, ...affected.map(idOf)]);
  const toRelated = edges.filter(({ from, to }) => to.key === target && failing.has(from.key));
  const joins = (/** @type {Vertex} */ one, /** @type {Vertex} */ pod) => one.key === cause && pod.column === "pod" && failing.has(pod.key);
  return toRelated.length ? toRelated : edges.filter(({ from, to }) => joins(from, to) || joins(to, from));
}

/** A graph in the colours of its findings. @param {Graph} graph @param {Finding[]} findings @param {Set<string>} pending @param {FindingReport | undefined} report @param {Set<string>} unjudged @returns {Application} */
function mark(graph, findings, pending, report, unjudged) {
  const problems = findings.filter(isProblem);
  const failing = bySubject(problems);
  const causes = new Set(problems.map(({ object }) => object && idOf(object)));
  const broken = Map.groupBy(problems.flatMap((problem) => brokenBy(graph.edges, problem).map((edge) => ({ edge, problem }))), ({ edge }) => edge);
  const edges = graph.edges.map((edge) => ({ ...edge, tone: worstTone(broken.get(edge)?.map(({ problem }) => problem)) }));
  const vertices = graph.vertices.map((vertex) => {
    const found = vertex.isMissing ? edges.find(({ to, tone }) => to === vertex && tone)?.tone : worstTone(failing.get(vertex.key));
    /** @type {Tone} */
    const plain = pending.has(vertex.key) ? "warn" : report && !unjudged.has(vertex.key) && vertex.tone === "good" ? "good" : "idle";
    return { ...vertex, tone: found ?? plain, isCause: Boolean(found) && (vertex.isMissing || causes.has(vertex.key)) };
  });
  const contains = (/** @type {string} */ id) => graph.members.has(id) || vertices.some(({ key }) => key === id);
  const unchecked = (report?.unchecked ?? []).filter((one) => concerns(one, graph.namespace, contains)).filter(({ subject }) => !COLUMN_OF_SUBJECT.has(subject) || vertices.some(({ column }) => column === COLUMN_OF_SUBJECT.get(subject)));
  /** @returns {State} */
  const verdict = () => {
    const tone = worstTone(problems);
    if (tone) return { tone, text: tone === "bad" ? "Broken" : "Degraded" };
    if (requestsFail(findings)) return { tone: "warn", text: "Requests fail" };
    if ([...graph.members].some((id) => pending.has(id))) return { tone: "warn", text: "Starting" };
    if ([...graph.members].some((id) => unjudged.has(id))) return { tone: "idle", text: "Not checked" };
    // A report that is silent about a missing object, or a workload with too few pods, has not judged that state yet.
    if (!report || graph.vertices.some(({ column, tone, isMissing }) => isMissing || (column === "workload" && tone === "warn"))) return { tone: "idle", text: "Not checked" };
    return unchecked.length ? { tone: "idle", text: "Partly checked" } : { tone: "good", text: "Healthy" };
  };
  const state = verdict();
  const basis = state.tone === "good" ? basisOf(report?.traffic?.filter(({ service }) => graph.members.has(idOf(service)))) : "";
  return { ...graph, vertices, edges, findings, unchecked, verdict: state, basis };
}

/**
 * The applications that the objects form, the worst first.
 * @param {Item[]} objects @param {Set<string>} known @param {FindingReport | undefined} report
 * @param {Set<string>} unjudged the IDs of objects that were created or edited after the report began
 */
export function applications(objects, known, report, unjudged) {
  const { findings = [], pending = [] } = report ?? {};
  const [index, starting, ranks] = [bySubject(findings), new Set(pending.map(idOf)), new Map(findings.map((finding, rank) => [finding, rank]))];
  const sorted = objects.toSorted((a, b) => (a.metadata.name < b.metadata.name ? -1 : 1));
  const graphs = [...Map.groupBy(sorted, ({ metadata }) => metadata.namespace ?? "")].flatMap(([namespace, own]) => split(new Builder(namespace, own, known, index)));
  const all = graphs.map((graph) => {
    const own = new Set([...graph.members].flatMap((id) => index.get(id) ?? []));
    return mark(graph, [...own].sort((a, b) => (ranks.get(a) ?? 0) - (ranks.get(b) ?? 0)), starting, report, unjudged);
  });
  const rank = (/** @type {Application} */ { findings: [first] }) => ranks.get(first) ?? ranks.size;
  return all.sort((a, b) => rank(a) - rank(b) || severity(a.verdict.tone) - severity(b.verdict.tone) || a.namespace.localeCompare(b.namespace) || a.name.localeCompare(b.name));
}
