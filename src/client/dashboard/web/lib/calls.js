// The Services that pods have called, as the nodes of a Coracle cluster have seen it. Nodes know only addresses, so a Service
// gets its name here, and only if the user may list it.

import { can } from "./access.js";
import { query, request } from "./api.js";
import { idOf, referenceTo } from "./diagnosis.js";
import { entries } from "./format.js";
import { matches } from "./graph.js";
import { podSelector } from "./health.js";
import { pollOwn } from "./history.js";
import { builtIn } from "./kinds.js";

const INTERVAL = 30_000;
/** Addresses that one view looks up in other namespaces. */
const LOOKUPS_MAX = 50;

/** As in `src/base/common/evidence/connection.rs`. @typedef {{namespace: string, pod: string, address: string, peer: string, port: number}} Connection */
/** @typedef {{service: Item, ports: number[]}} Call */

/** @param {Item} service @returns {string[]} */
const addressesOf = ({ spec }) => spec?.clusterIPs ?? [spec?.clusterIP];

export class Calls {
  /** By the ID of the calling pod. @type {Map<string, Connection[]>} */
  #connections = new Map();
  /** Services and pods by address. @type {Map<string, Item>} */
  #owners = new Map();
  /** Headless Services by namespace. @type {Map<string | undefined, Item[]>} */
  #headless = new Map();
  /** The Services of other namespaces by address; undefined where there is none. @type {Map<string, Item | undefined>} */
  #foreign = new Map();
  /** Requests begin with the first objects, so that none of those is looked up. @type {(() => void) | undefined} */
  #start;

  /** @param {string} namespace empty for all @param {AbortSignal} signal @param {() => void} changed */
  constructor(namespace, signal, changed) {
    this.#start = () => pollOwn(`/coracle/evidence${namespace && `/${encodeURIComponent(namespace)}`}`, INTERVAL, signal, async (evidence) => {
      /** @type {Connection[]} */
      const all = evidence?.calls ?? [];
      this.#connections = Map.groupBy(all, ({ namespace, pod }) => idOf({ apiVersion: "v1", kind: "Pod", namespace, name: pod }));
      if (namespace) await this.#lookUp(all, signal);
      changed();
    });
  }

  /** @param {Connection[]} connections @param {AbortSignal} signal */
  async #lookUp(connections, signal) {
    const unknown = connections.filter(({ address, peer }) => peer === "other" && !this.#owners.has(address) && !this.#foreign.has(address));
    if (!unknown.length || !(await can("list", builtIn("services"), ""))) return;
    for (const address of [...new Set(unknown.map(({ address }) => address))].slice(0, LOOKUPS_MAX - this.#foreign.size)) {
      const list = await request(`/api/v1/services${query({ fieldSelector: `spec.clusterIP=${address}` })}`, { signal }).catch(() => undefined);
      if (list) this.#foreign.set(address, list.items[0] && { ...list.items[0], apiVersion: "v1", kind: "Service" });
    }
  }

  /** @param {Item[]} objects those of the view, by which addresses are named */
  update(objects) {
    const services = objects.filter(({ kind }) => kind === "Service");
    const pods = objects.filter(({ kind, spec, status }) => kind === "Pod" && status?.phase === "Running" && !spec.hostNetwork);
    this.#headless = Map.groupBy(services.filter(({ spec }) => spec?.clusterIP === "None"), ({ metadata }) => metadata.namespace);
    this.#owners = new Map();
    for (const service of services) for (const address of addressesOf(service)) this.#owners.set(address, service);
    for (const pod of pods) for (const { ip } of entries(pod.status.podIPs)) this.#owners.set(ip, pod);
    this.#start?.();
    this.#start = undefined;
  }

  /** The name of a headless Service resolves to its pods. @param {string} address */
  #serviceAt(address) {
    const owner = this.#owners.get(address) ?? this.#foreign.get(address);
    if (owner?.kind !== "Pod") return owner;
    return this.#headless.get(owner.metadata.namespace)?.find((service) => podSelector(service) && matches(service.spec.selector, owner.metadata.labels));
  }

  /** @param {import("./graph.js").Application} application @returns {Call[]} */
  of({ members }) {
    const named = [...members].flatMap((id) => this.#connections.get(id) ?? []).flatMap(({ address, port }) => {
      const service = this.#serviceAt(address);
      return service ? { service, port } : [];
    });
    const groups = [...Map.groupBy(named, ({ service }) => idOf(referenceTo(service)))].sort(([a], [b]) => a.localeCompare(b));
    return groups.map(([, calls]) => ({ service: calls[0].service, ports: [...new Set(calls.map(({ port }) => port))].sort((a, b) => a - b) }));
  }
}
