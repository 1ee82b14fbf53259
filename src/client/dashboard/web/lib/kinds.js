// The kinds that the cluster serves, from discovery, and the paths of their objects in the API and in the dashboard.

import { query, request } from "./api.js";

const AGGREGATED = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";

/** @type {Map<string, Kind>} */
let kinds = new Map();

export async function loadKinds() {
  const documents = await Promise.all(["/api", "/apis"].map((path) => request(path, { accept: AGGREGATED })));
  const groups = await Promise.all(documents.map((document) => document.items ?? fromPlainDiscovery(document)));
  kinds = new Map();
  for (const { metadata, versions } of groups.flat()) {
    // Versions are in the order of preference.
    for (const { version, resources } of versions ?? []) {
      for (const resource of resources ?? []) {
        const kind = toKind(metadata?.name ?? "", version, resource);
        if (kind.kind && !kinds.has(kind.id)) kinds.set(kind.id, kind);
      }
    }
  }
}

/** For clusters before Kubernetes 1.30: a request for each version, in the form of aggregated discovery. @param {Json} document @returns {Promise<Json[]>} */
function fromPlainDiscovery(document) {
  const groups = document.groups ?? [{ name: "", versions: [{ groupVersion: "v1", version: "v1" }] }];
  const read = async (/** @type {Json} */ { groupVersion, version }) => {
    /** An aggregated server may be down. @type {Json[]} */
    const all = (await request(versionPath(groupVersion)).catch(() => ({}))).resources ?? [];
    const resources = all.filter(({ name }) => !name.includes("/")).map((resource) => ({
      ...resource,
      resource: resource.name,
      responseKind: resource,
      scope: resource.namespaced ? "Namespaced" : "Cluster",
      subresources: all.filter(({ name }) => name.startsWith(`${resource.name}/`)).map(({ name }) => ({ subresource: name.split("/")[1] })),
    }));
    return { version, resources };
  };
  return Promise.all(groups.map(async (/** @type {Json} */ group) => ({ metadata: group, versions: await Promise.all(group.versions.map(read)) })));
}

/** @param {string} group @param {string} version @param {Json} resource @returns {Kind} */
function toKind(group, version, { resource: plural, responseKind, scope, verbs, shortNames, subresources }) {
  const kind = responseKind?.kind ?? "";
  let shared = 0;
  while (shared < kind.length && kind[shared].toLowerCase() === plural[shared]) shared++;
  return {
    id: group ? `${plural}.${group}` : plural,
    group,
    apiVersion: group ? `${group}/${version}` : version,
    plural,
    kind,
    // The plural with the capitals of the kind.
    title: shared >= kind.length - 1 ? kind.slice(0, shared) + plural.slice(shared) : kind,
    namespaced: scope === "Namespaced",
    verbs: verbs ?? [],
    shortNames: shortNames ?? [],
    subresources: (subresources ?? []).map((/** @type {Json} */ one) => one.subresource),
  };
}

export const allKinds = () => [...kinds.values()];

/** @param {string} id */
export const findKind = (id) => kinds.get(id);

/** One of the kinds that every cluster has. @param {string} id */
export function builtIn(id) {
  const kind = kinds.get(id);
  if (!kind) throw new Error(`The cluster does not serve ${id}.`);
  return kind;
}

/** The kind of an object or of a reference to one. @param {Json} reference */
export function kindOf({ apiVersion = "v1", kind }) {
  const group = String(apiVersion).includes("/") ? apiVersion.split("/")[0] : "";
  return allKinds().find((known) => known.kind === kind && known.group === group);
}

/** What kubectl accepts for a kind. @param {Kind} kind */
export const wordsOf = ({ plural, kind, shortNames }) => [plural, kind.toLowerCase(), ...shortNames];

/** @param {string} apiVersion */
const versionPath = (apiVersion) => `${apiVersion.includes("/") ? "/apis" : "/api"}/${apiVersion}`;

/** @param {Kind} kind @param {string} [namespace] @param {string} [name] @param {string} [subresource] */
export function apiPath(kind, namespace, name, subresource) {
  const segments = [...(kind.namespaced && namespace ? ["namespaces", namespace] : []), kind.plural, name, subresource];
  return [versionPath(kind.apiVersion), ...segments.flatMap((segment) => (segment ? [encodeURIComponent(segment)] : []))].join("/");
}

/** @param {Kind} kind @param {Item} object @param {string} [subresource] */
export const pathOf = (kind, { metadata }, subresource) => apiPath(kind, metadata.namespace, metadata.name, subresource);

/** The dashboard's page of an object. @param {Kind} kind @param {{namespace?: string, name: string}} metadata @param {Labels} [parameters] */
export function pageOf(kind, { namespace, name }, parameters = {}) {
  return `/r/${[kind.id, ...(kind.namespaced ? [namespace ?? ""] : []), name].map(encodeURIComponent).join("/")}${query(parameters)}`;
}
