// The rules of roles and network policies, and the hosts and paths of Ingresses and routes.

import { h } from "../lib/dom.js";
import { entries, selectorText, toText } from "../lib/format.js";
import { boundedTable, literal, remark } from "./excerpts.js";
import { card, facts, link } from "./states.js";

const RBAC = "rbac.authorization.k8s.io";
const GATEWAY = "gateway.networking.k8s.io";

/** @param {unknown} list */
const texts = (list) => (Array.isArray(list) ? list.map(toText) : []);
/** @param {string} text */
const muted = (text) => h("span", { class: "muted" }, text);
/** One below the other. @param {Child[]} items @param {string} none */
const lines = (items, none) => (items.length ? items.map((item) => h("div", {}, item)) : none && muted(none));
/** @param {string[]} headings @param {Child[][]} rows @param {string} none */
const tableOr = (headings, rows, none) => (rows.length ? boundedTable(headings, rows) : h("p", {}, none));
/** A link to an object that is named by its group, without a version. @param {unknown} group @param {unknown} kind @param {unknown} name @param {string | undefined} namespace */
const linkTo = (group, kind, name, namespace) => link({ apiVersion: group ? `${toText(group)}/v1` : "v1", kind, name: toText(name) }, namespace);

/** @param {Item} role */
function roleCard({ rules, aggregationRule }) {
  const words = (/** @type {string[]} */ list) => (list.includes("*") ? h("strong", {}, "all (*)") : list.join(", "));
  const rows = entries(rules).map(({ apiGroups, resources, resourceNames, nonResourceURLs, verbs }) => [
    [words(texts(resources)), lines(texts(nonResourceURLs).map((url) => ["URL ", literal(url)]), ""), remark(resourceNames?.length && `only ${texts(resourceNames).join(", ")}`)],
    words(texts(apiGroups).map((group) => group || "core")),
    words(texts(verbs)),
  ]);
  const selectors = entries(aggregationRule?.clusterRoleSelectors).map((selector, index) => [index > 0 && " or ", literal(selectorText(selector) || "any labels")]);
  return card("Rules", selectors.length > 0 && h("p", {}, "They are collected from the ClusterRoles with ", selectors, "."), tableOr(["Resources", "API groups", "Verbs"], rows, "It allows nothing."));
}

/** @param {Item} binding */
function bindingCard({ metadata, roleRef, subjects }) {
  const rows = entries(subjects).map(({ kind, name, namespace = metadata.namespace }) =>
    kind === "ServiceAccount" ? [linkTo("", kind, name, namespace), kind, namespace] : [name, kind, ""]);
  const role = h("p", { class: "message" }, `They have the rights of ${roleRef.kind} `, linkTo(RBAC, roleRef.kind, roleRef.name, metadata.namespace), metadata.namespace ? ` in ${metadata.namespace}.` : " in the whole cluster.");
  return card("Subjects", rows.length > 0 && role, tableOr(["Name", "Kind", "Namespace"], rows, `It grants ${roleRef.kind} ${roleRef.name} to nobody.`));
}

/** Both selectors of one peer must match. @param {Json} peer @param {string | undefined} namespace */
function peerOf({ ipBlock, podSelector, namespaceSelector }, namespace) {
  if (ipBlock) return [literal(ipBlock.cidr), remark(ipBlock.except?.length && `except ${texts(ipBlock.except).join(", ")}`)];
  const [pods, namespaces] = [selectorText(podSelector), selectorText(namespaceSelector)];
  return [pods ? ["Pods with ", literal(pods)] : "All pods", " in ", !namespaceSelector ? `namespace ${namespace}` : namespaces ? ["namespaces with ", literal(namespaces)] : "all namespaces"];
}

/** @param {Item} policy */
function policyCard({ metadata, spec = {} }) {
  const portOf = (/** @type {Json} */ { port, endPort, protocol = "TCP" }) => (port ? `${port}${endPort ? `–${endPort}` : ""}/${protocol}` : `all of ${protocol}`);
  /** @param {string} type @param {string} adjective @param {"from" | "to"} side */
  const direction = (type, adjective, side) => {
    if (!texts(spec.policyTypes).includes(type)) return h("p", {}, `It does not restrict ${adjective} connections.`);
    const rows = entries(spec[type.toLowerCase()]).map((rule) => {
      const peers = entries(rule[side]).map((peer) => peerOf(peer, metadata.namespace));
      return [peers.length ? lines(peers, "") : "Anywhere", entries(rule.ports).map(portOf).join(", ") || "All"];
    });
    if (!rows.length) return h("p", {}, `It denies all ${adjective} connections that no other policy allows.`);
    return [h("p", {}, `It allows these ${adjective} connections:`), boundedTable([side === "from" ? "From" : "To", "Ports"], rows)];
  };
  const subject = facts([["Applies to", peerOf({ podSelector: spec.podSelector }, metadata.namespace)]]);
  return card("Rules", subject, direction("Ingress", "incoming", "from"), direction("Egress", "outgoing", "to"));
}

/** @param {Item} ingress */
function ingressCard({ metadata: { namespace }, spec = {} }) {
  const backendOf = (/** @type {Json} */ { service, resource } = {}) =>
    service ? ["Service ", linkTo("", "Service", service.name, namespace), `, port ${service.port?.name || service.port?.number}`]
    : resource ? [`${resource.kind} `, linkTo(resource.apiGroup, resource.kind, resource.name, namespace)]
    : muted("the default backend");
  const tlsOf = (/** @type {string} */ host = "") => {
    const tls = entries(spec.tls).find(({ hosts }) => !hosts?.length || hosts.includes(host) || hosts.includes(host.replace(/^[^.]+/, "*")));
    return !tls ? muted("not set") : tls.secretName ? ["Secret ", linkTo("", "Secret", tls.secretName, namespace)] : "The controller's certificate";
  };
  const rows = entries(spec.rules).flatMap(({ host, http }) =>
    entries(http?.paths ?? [{}]).map(({ path, pathType, backend }) => [host || muted("any host"), [literal(path || "/"), remark(pathType)], backendOf(backend), tlsOf(host)]));
  if (spec.defaultBackend) rows.push([muted("all other requests"), "", backendOf(spec.defaultBackend), ""]);
  return card("Paths", tableOr(["Host", "Path", "Backend", "TLS"], rows, "It has no rules."));
}

/** All parts of one match must hold. @param {Json} match of an HTTPRoute or a GRPCRoute */
function matchOf({ path, method, headers, queryParams }) {
  const pairs = (/** @type {string} */ noun, /** @type {unknown} */ list) =>
    entries(list).map(({ type, name, value }) => [`${noun} `, literal(`${toText(name)}${type === "RegularExpression" ? " ~ " : "="}${toText(value)}`)]);
  const parts = [
    path && [literal(path.value), remark(path.type)],
    method && (typeof method === "object" ? literal(`${toText(method.service) || "*"}/${toText(method.method) || "*"}`) : `method ${toText(method)}`),
    ...pairs("header", headers),
    ...pairs("query", queryParams),
  ].filter(Boolean);
  return parts.length ? parts.map((part, index) => [index > 0 && " and ", part]) : "Everything";
}

/** @param {Json} filter */
function filterOf({ type, requestRedirect, urlRewrite }) {
  const { scheme, hostname, port, path, statusCode } = requestRedirect ?? urlRewrite ?? {};
  return [toText(type), remark(statusCode, scheme, hostname, port && `port ${toText(port)}`, path?.replaceFullPath, path?.replacePrefixMatch && `prefix ${toText(path.replacePrefixMatch)}`)];
}

/** @param {Item} route of the Gateway API */
function routeCard({ kind, metadata, spec }) {
  /** @param {Json} reference @param {string} defaultGroup @param {string} defaultKind */
  const target = ({ group, kind, name, namespace = metadata.namespace, port }, defaultGroup, defaultKind) => [
    `${toText(kind ?? defaultKind)} `,
    linkTo(group ?? defaultGroup, kind ?? defaultKind, name, toText(namespace)),
    namespace !== metadata.namespace && ` in ${toText(namespace)}`,
    port && `, port ${toText(port)}`,
  ];
  const rows = entries(spec?.rules).map(({ matches, filters, backendRefs }) => {
    const backends = entries(backendRefs).map((one, _, all) => [target(one, "", "Service"), remark((all.length > 1 || one.weight === 0) && `weight ${toText(one.weight ?? 1)}`)]);
    return [lines(entries(matches).map(matchOf), "") || "Everything", lines(backends, "none"), lines(entries(filters).map(filterOf), "")];
  });
  const parents = entries(spec?.parentRefs).map((parent) => [target(parent, GATEWAY, "Gateway"), remark(parent.sectionName)]);
  const hosts = !["TCPRoute", "UDPRoute"].includes(kind) && (texts(spec?.hostnames).join(", ") || muted("those of its listeners"));
  return card("Rules", facts([["Hosts", hosts], ["Attached to", lines(parents, "nothing")]]), tableOr(["Matches", "Backends", "Filters"], rows, "It has no rules."));
}

/** @type {Map<string, (object: Item) => HTMLElement>} */
const CARDS = new Map([
  [`roles.${RBAC}`, roleCard],
  [`clusterroles.${RBAC}`, roleCard],
  [`rolebindings.${RBAC}`, bindingCard],
  [`clusterrolebindings.${RBAC}`, bindingCard],
  ["networkpolicies.networking.k8s.io", policyCard],
  ["ingresses.networking.k8s.io", ingressCard],
]);

/** @param {Kind} kind @param {Item} object */
export const rulesCard = (kind, object) => (kind.group === GATEWAY && kind.kind.endsWith("Route") ? routeCard(object) : CARDS.get(kind.id)?.(object));
