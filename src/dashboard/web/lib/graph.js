// Applications as graphs: route, Service, workload, pod, volume and node, with the links that do not hold.

import { entries, plural, selectorText, shortName } from "./format.js";
import { diagnose, podSelector, severity } from "./health.js";

/** The kinds that graphs are made of, where the cluster has them. */
export const SOURCES = [
  "ingresses.networking.k8s.io",
  ...["httproutes", "grpcroutes", "tlsroutes"].map((name) => `${name}.gateway.networking.k8s.io`),
  "services",
  ...["deployments", "statefulsets", "daemonsets", "replicasets"].map((name) => `${name}.apps`),
  "cronjobs.batch",
  "jobs.batch",
  "pods",
  "persistentvolumeclaims",
];
/** Pods of one workload that are drawn, the worst first. */
const PODS_MAX = 5;

/**
 * `object` is missing for what does not exist, and for a count of further pods.
 * @typedef {{key: string, column: string, label: string, name: string, note: string, tone: Tone, object?: Item, isMissing?: boolean}} Vertex
 * @typedef {{from: Vertex, to: Vertex, problem?: string, tone?: Tone}} Edge
 * @typedef {{name: string, namespace: string, tone: Tone, vertices: Vertex[], edges: Edge[], members: Set<string>}} Application
 */

/** @param {Labels} selector @param {Labels} labels */
const matches = (selector, labels = {}) => Object.entries(selector).every(([key, value]) => labels[key] === value);
/** @param {Item} object */
const controllerOf = (object) => object.metadata.ownerReferences?.find((owner) => owner.controller);
/** The pod itself, or the template of a workload. @param {Item} object @returns {Json} */
const templateOf = (object) => (object.kind === "Pod" ? object : (object.spec?.jobTemplate?.spec ?? object.spec)?.template);
/** @param {Item} pod */
const isFinished = (pod) => ["Succeeded", "Failed"].includes(pod.status?.phase);

/** The graph of one namespace. */
class Builder {
  /** @type {Map<string, Vertex>} */
  vertices = new Map();
  /** @type {Map<string, Edge>} */
  edges = new Map();
  /** The UIDs of objects that are not drawn, with the vertex that stands for them. @type {Map<string, Vertex>} */
  hidden = new Map();
  /** Workloads and pods without one, with the pods that they have. @type {Map<Vertex, Item[]>} */
  workloads = new Map();

  /** @param {Item[]} objects @param {Set<string>} known the kinds whose lists are complete, so that an absence is a fact */
  constructor(objects, known) {
    this.known = known;
    this.byName = new Map(objects.map((object) => [`${object.kind}/${object.metadata.name}`, object]));
    const of = (/** @type {string[]} */ ...kinds) => objects.filter(({ kind }) => kinds.includes(kind));
    for (const object of of("Deployment", "StatefulSet", "DaemonSet", "CronJob", "ReplicaSet", "Job")) this.workload(object);
    for (const pod of of("Pod")) this.workloads.get(this.workload(pod))?.push(pod);
    for (const [workload, pods] of this.workloads) this.addPods(workload, pods);
    for (const service of of("Service")) this.addService(service);
    for (const route of of("Ingress", "HTTPRoute", "GRPCRoute", "TLSRoute")) this.addRoute(route);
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
    const { tone = "good", state = "" } = diagnose(object) ?? {};
    return this.add({ key: `${kind}/${metadata.name}`, column, label: kind === "PersistentVolumeClaim" ? "Claim" : kind, name: metadata.name, note: note ?? state, tone, object });
  }

  /** @param {string} column @param {string} label @param {string} name @param {string} note @param {string} scope */
  missing(column, label, name, note, scope = "") {
    return this.add({ key: `missing ${label}/${name}/${scope}`, column, label, name, note, tone: "bad", isMissing: true });
  }

  /** An object that is known only by reference. @param {string} column @param {Json} reference @param {string | undefined} namespace */
  referenced(column, { apiVersion, kind, name, uid }, namespace) {
    const object = { apiVersion, kind, metadata: /** @type {Metadata} */ ({ name, namespace, uid }) };
    return this.add({ key: `${kind}/${name}`, column, label: kind, name, note: "", tone: "idle", object });
  }

  /** @param {Vertex} from @param {Vertex} to @param {string} [problem] @param {Tone} tone */
  link(from, to, problem, tone = "bad") {
    const key = `${from.key} ${to.key}`;
    if (!this.edges.get(key)?.problem) this.edges.set(key, problem ? { from, to, problem, tone } : { from, to });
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
    const vertex = isForeign ? this.referenced("workload", owner, top.metadata.namespace) : this.vertex(top.kind === "Pod" ? "pod" : "workload", top, top.spec.schedule);
    if (!this.workloads.has(vertex)) this.workloads.set(vertex, []);
    this.hidden.set(object.metadata.uid, vertex);
    return vertex;
  }

  /** @param {Vertex} workload @param {Item[]} pods */
  addPods(workload, pods) {
    const ranked = pods.map((pod) => ({ pod, rank: severity(diagnose(pod)?.tone) }));
    ranked.sort((a, b) => a.rank - b.rank || a.pod.metadata.name.localeCompare(b.pod.metadata.name, "en", { numeric: true }));
    const shown = ranked.length > PODS_MAX + 1 ? ranked.slice(0, PODS_MAX) : ranked;
    for (const { pod } of shown) {
      const vertex = Object.assign(this.vertex("pod", pod), { name: shortName(pod.metadata.name, workload.name) });
      const { what, state, tone } = diagnose(pod) ?? {};
      if (vertex !== workload) this.link(workload, vertex);
      if (state === "Unschedulable") this.link(vertex, this.missing("node", "Node", "none", "no node fits", workload.key), what);
      else if (tone === "bad" && !isFinished(pod)) this.link(workload, vertex, `Pod ${pod.metadata.name}: ${what ?? state}`);
      if (pod.spec.nodeName) this.link(vertex, this.referenced("node", { apiVersion: "v1", kind: "Node", name: pod.spec.nodeName }, undefined));
      if (!isFinished(pod)) this.addClaims(vertex, pod);
    }
    const own = workload.column === "workload" && workload.object?.spec && diagnose(workload.object);
    if (own && own.tone === "bad" && own.what) this.link(workload, workload, `${workload.label} ${workload.name}: ${own.what}`);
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
      if (claim?.status?.phase === "Bound") {
        this.link(from, this.vertex("volume", claim, [claim.status.capacity?.storage, claim.spec.storageClassName].filter(Boolean).join(" · ")));
      } else if (claim) {
        const source = claim.spec.storageClassName ? `the storage class ${claim.spec.storageClassName} has provided none` : "no volume matches it";
        this.link(from, Object.assign(this.vertex("volume", claim, "no volume"), { tone: "bad" }), `The claim ${name} has no volume: ${source}.`);
      } else if (name) {
        this.link(from, this.missing("volume", "Claim", name, "does not exist"), `The claim ${name} does not exist.`);
      }
    }
  }

  /** @param {Item} service */
  addService(service) {
    const { type, ports, externalName, clusterIP } = service.spec;
    const selector = podSelector(service);
    const words = [selector ? (clusterIP === "None" ? "Headless" : type) : "No selector", entries(ports).map(({ port }) => port).join(", ")];
    const vertex = this.vertex("service", service, type === "ExternalName" ? externalName : words.filter(Boolean).join(" · "));
    // What is behind it is outside of the picture, so its health is unknown.
    if (!selector) vertex.tone = "idle";
    if (!selector || !this.known.has("Pod")) return;
    let isUsed = false;
    for (const [workload, pods] of this.workloads) {
      // The template counts for a workload that has no pods now.
      const candidates = [...pods.filter((pod) => !isFinished(pod)), workload.column === "workload" && workload.object && templateOf(workload.object)];
      const selected = candidates.find((pod) => pod && matches(selector, pod.metadata?.labels));
      if (selected) this.link(vertex, workload, ...portProblem(service, selected));
      isUsed ||= Boolean(selected);
    }
    if (isUsed) return;
    const problem = `The selector ${selectorText(selector)} of Service ${vertex.name} matches no pod.`;
    const [nearest, labels] = this.nearestWorkload(service);
    vertex.tone = "bad";
    if (nearest) this.link(vertex, nearest, `${problem} The pods of ${nearest.label} ${nearest.name} have ${selectorText(labels) || "no labels"}.`);
    else this.link(vertex, this.missing("workload", "Selector", selectorText(selector), "matches no pod", vertex.key), problem);
  }

  /** The workload that a Service was probably meant for: by its name, or by a part of its selector. @param {Item} service @returns {[Vertex?, Labels?]} */
  nearestWorkload({ metadata, spec }) {
    const scored = [...this.workloads.keys()].map((vertex) => {
      /** @type {Labels} */
      const labels = (vertex.object && templateOf(vertex.object)?.metadata?.labels) ?? {};
      const shared = Object.values(spec.selector).filter((value) => Object.values(labels).includes(value)).length;
      return { vertex, labels, score: shared + Number(vertex.name === metadata.name) };
    });
    const [best] = scored.filter(({ score }) => score > 0).sort((a, b) => b.score - a.score);
    return best ? [best.vertex, best.labels] : [];
  }

  /** @param {Item} route */
  addRoute(route) {
    const { hosts, backends } = describeRoute(route);
    const vertex = this.vertex("route", route, hosts.join(", ") || "any host");
    const refused = entries(route.status?.parents).flatMap((parent) => entries(parent.conditions)).find(({ type, status }) => type === "Accepted" && status === "False");
    if (refused) this.link(Object.assign(vertex, { tone: "bad" }), vertex, `Its Gateway does not accept ${route.kind} ${vertex.name}: ${refused.message}`);
    for (const { name, port, namespace = route.metadata.namespace } of backends) {
      const service = this.byName.get(`Service/${name}`);
      const subject = `${route.kind} ${vertex.name} sends requests to`;
      if (namespace !== route.metadata.namespace || !this.known.has("Service")) {
        const object = { apiVersion: "v1", kind: "Service", metadata: /** @type {Metadata} */ ({ name, namespace }) };
        this.link(vertex, this.add({ key: `Service/${namespace}/${name}`, column: "service", label: "Service", name, note: `in ${namespace}`, tone: "idle", object }));
      } else if (service) {
        const ports = entries(service.spec.ports);
        const hasPort = service.spec.type === "ExternalName" || ports.some((one) => one.port === port || one.name === port);
        const problem = `${subject} port ${port} of Service ${name}, which has only ${ports.map(portName).join(", ") || "no ports"}.`;
        this.link(vertex, this.vertex("service", service), hasPort ? undefined : problem);
      } else {
        this.link(vertex, this.missing("service", "Service", name, "does not exist"), `${subject} Service ${name}, which does not exist.`);
      }
    }
  }
}

/** @param {Json} port of a Service or a container */
const portName = ({ name, port, containerPort }) => `${port ?? containerPort}${name ? ` (${name})` : ""}`;

/** @param {Item} service @param {Json} pod @returns {[string?, Tone?]} */
function portProblem(service, pod) {
  const declared = [...entries(pod.spec?.containers), ...entries(pod.spec?.initContainers)].flatMap((container) => entries(container.ports));
  for (const { port, targetPort = port } of entries(service.spec.ports)) {
    if (declared.some(({ name, containerPort }) => name === targetPort || containerPort === targetPort)) continue;
    const problem = `Service ${service.metadata.name} targets port ${targetPort}, but the containers declare ${declared.map(portName).join(", ") || "no ports"}.`;
    if (typeof targetPort === "string") return [problem];
    // A program may listen on a port that its container does not declare.
    if (declared.length) return [problem, "warn"];
  }
  return [];
}

/** @param {Item} route @returns {{hosts: string[], backends: {name: string, port: number | string, namespace?: string}[]}} */
function describeRoute({ kind, spec = {} }) {
  const rules = entries(spec.rules);
  if (kind !== "Ingress") {
    const backends = rules.flatMap((rule) => entries(rule.backendRefs)).filter(({ kind = "Service", group = "" }) => kind === "Service" && !group);
    return { hosts: spec.hostnames ?? [], backends };
  }
  const services = entries([spec.defaultBackend, ...rules.flatMap((rule) => entries(rule.http?.paths)).map((path) => path.backend)].map((backend) => backend?.service));
  return { hosts: [...new Set(rules.map((rule) => rule.host).filter(Boolean))], backends: services.map(({ name, port }) => ({ name, port: port?.number ?? port?.name })) };
}

/** The connected parts of a graph. Nodes connect nothing, since unrelated applications share them. @param {Builder} graph @param {string} namespace @returns {Application[]} */
function split(graph, namespace) {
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
    const [worst = "good"] = [...edges.map(({ tone }) => tone), ...own.filter(({ object }) => !object || !isFinished(object)).map(({ tone }) => tone)]
      .filter((tone) => tone === "bad" || tone === "warn")
      .sort();
    const members = new Set([...own.map(({ object }) => object?.metadata.uid ?? ""), ...(hiddenOf.get(part) ?? []).map(([uid]) => uid)]);
    // Several workloads are named after what joins them.
    const hasSeveral = own.filter(({ column }) => column === "workload").length > 1;
    const namesake = own.find(({ column }) => hasSeveral && column === "route") ?? own.find(({ object }) => object) ?? own[0];
    return { name: namesake.name, namespace, tone: worst, vertices, edges, members };
  });
}

/** The applications that the objects form, the broken ones first. @param {Item[]} objects @param {Set<string>} known */
export function applications(objects, known) {
  const sorted = objects.toSorted((a, b) => (a.metadata.name < b.metadata.name ? -1 : 1));
  const all = [...Map.groupBy(sorted, ({ metadata }) => metadata.namespace ?? "")].flatMap(([namespace, own]) => split(new Builder(own, known), namespace));
  return all.sort((a, b) => severity(a.tone) - severity(b.tone) || a.namespace.localeCompare(b.namespace) || a.name.localeCompare(b.name));
}
