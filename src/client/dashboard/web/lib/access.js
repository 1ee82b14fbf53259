// Who the user is and what they may do. The cluster decides every request; this only keeps the page from offering what it would refuse.

import { own, request } from "./api.js";
import { entries } from "./format.js";

const REVIEWS = "/apis/authorization.k8s.io/v1";
const MAX_AGE = 30_000;
/** The rules of a namespace without RoleBindings are those that hold in the whole cluster. */
const NO_NAMESPACE = "coracle-dashboard-no-namespace";

/** `namespace` is where the dashboard opens; empty for all. */
export const home = { user: "", context: "", server: "", namespace: "", isShared: false };

/** @type {Map<string, Promise<Json>>} */
const reviews = new Map();

/** @param {string} kind @param {Json} spec @returns {Promise<Json>} */
function review(kind, spec) {
  const key = JSON.stringify(spec);
  let status = reviews.get(key);
  if (!status) {
    const body = { apiVersion: "authorization.k8s.io/v1", kind, spec };
    status = request(`${REVIEWS}/${kind.toLowerCase()}s`, { body }).then((response) => response.status, () => void reviews.delete(key));
    reviews.set(key, status);
    setTimeout(() => reviews.delete(key), MAX_AGE);
  }
  return status;
}

export async function loadUser() {
  reviews.clear();
  const body = { apiVersion: "authentication.k8s.io/v1", kind: "SelfSubjectReview" };
  const [session, identity, seesAll] = await Promise.all([
    own("session"),
    // Clusters before Kubernetes 1.28 do not reveal the name.
    request("/apis/authentication.k8s.io/v1/selfsubjectreviews", { body }).catch(() => null),
    can("list", { group: "", plural: "pods", namespaced: true }, ""),
  ]);
  const user = identity?.status.userInfo.username ?? "";
  const fallback = seesAll ? "" : (/^system:serviceaccount:([^:]+):/.exec(user)?.[1] ?? localStorage.getItem("namespace") ?? "default");
  Object.assign(home, session, { user, namespace: session.namespace || fallback });
}

/**
 * @param {string} verb @param {Pick<Kind, "group" | "plural" | "namespaced">} kind
 * @param {string | undefined} namespace empty for all @param {string} [name] @param {string} [subresource]
 * @returns {Promise<boolean>}
 */
export async function can(verb, { group, plural, namespaced }, namespace, name = "", subresource = "") {
  // A namespace is authorized as if it lay in itself.
  const scope = namespaced ? (namespace ?? "") : plural === "namespaces" ? name : "";
  const rules = await review("SelfSubjectRulesReview", { namespace: scope || NO_NAMESPACE });
  const resources = subresource ? [`${plural}/${subresource}`, `*/${subresource}`] : [plural];
  /** @param {string[] | undefined} list @param {string[]} values */
  const has = (list, ...values) => list?.some((entry) => entry === "*" || values.includes(entry));
  const allows = (/** @type {Json} */ rule) =>
    has(rule.verbs, verb) && has(rule.apiGroups, group) && has(rule.resources, ...resources) && (!rule.resourceNames?.length || rule.resourceNames.includes(name));
  if (entries(rules?.resourceRules).some(allows)) return true;
  if (rules && !rules.incomplete) return false;
  // Webhook authorizers cannot list their rules.
  const resourceAttributes = { verb, group, resource: plural, subresource, namespace: scope, name };
  return (await review("SelfSubjectAccessReview", { resourceAttributes }))?.allowed ?? true;
}

/** Those of the kinds that the user may list. @param {Kind[]} kinds @param {string} namespace */
export async function listable(kinds, namespace) {
  const allowed = await Promise.all(kinds.map((kind) => kind.verbs.includes("list") && can("list", kind, namespace)));
  return kinds.filter((_, index) => allowed[index]);
}

/** Whether the user may create or change anything at all. @param {string} namespace */
export async function canWrite(namespace) {
  const rules = await review("SelfSubjectRulesReview", { namespace: namespace || NO_NAMESPACE });
  // Every user may create reviews of their own rights.
  const writes = (/** @type {Json} */ rule) =>
    rule.verbs.some((/** @type {string} */ verb) => ["*", "create", "patch"].includes(verb)) && rule.resources?.some((/** @type {string} */ name) => !name.startsWith("selfsubject"));
  return !rules || rules.incomplete || entries(rules.resourceRules).some(writes);
}
