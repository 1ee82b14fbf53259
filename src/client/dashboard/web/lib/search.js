// The names of the objects of all kinds. The API cannot search, so their metadata is listed once and matched here.

import { listable } from "./access.js";
import { query, request } from "./api.js";
import { allKinds, apiPath, loadKinds, wordsOf } from "./kinds.js";

/** Of Secrets in this form, the dashboard's server passes on no values or annotations. */
const METADATA = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io,application/json";
const PAGE = 1000;
/** Names of one kind, and of all. */
const [KIND_MAX, TOTAL_MAX] = [10_000, 50_000];
const REQUEST_TIMEOUT = 10_000;
/** Leaves connections for the rest of the page. */
const CONCURRENCY = 3;
/** Read first, and shown first among equal matches. */
const COMMON = [
  "deployments.apps", "statefulsets.apps", "daemonsets.apps", "cronjobs.batch", "services", "ingresses.networking.k8s.io", "httproutes.gateway.networking.k8s.io",
  "namespaces", "nodes", "configmaps", "secrets", "persistentvolumeclaims", "jobs.batch", "pods",
];
/** How well something matches; the lowest comes first. */
export const RANK = { kind: 0, name: 1, startOfKind: 2, startOfName: 3, partOfName: 4, partOfKind: 5 };

/** A kind, or with `name` one of its objects. @typedef {{kind: Kind, name?: string, namespace?: string, rank: number}} Match */

/** @param {Kind} kind */
const priority = ({ id }) => (COMMON.includes(id) ? COMMON.indexOf(id) : COMMON.length);

export class NameIndex {
  /** Those that the user may list, the common ones first. @type {Kind[]} */
  kinds = [];
  /** What is left out: kinds that the user may not list, that have too many objects, and whose list failed. @type {Record<"forbidden" | "truncated" | "failed", Kind[]>} */
  omitted = { forbidden: [], truncated: [], failed: [] };
  size = 0;
  isComplete = false;
  /** Resolves when `kinds` is known. */
  discovered;

  /** @type {Map<Kind, {name: string, namespace?: string}[]>} */
  #names = new Map();
  /** @type {Promise<void> | undefined} */
  #loaded;
  #namespace;
  #signal;
  #changed;

  /** @param {string} namespace empty for all @param {AbortSignal} signal @param {() => void} changed */
  constructor(namespace, signal, changed) {
    this.#namespace = namespace;
    this.#signal = signal;
    this.#changed = changed;
    // The kinds of the last discovery are still of use while the cluster is unreachable.
    this.discovered = loadKinds().catch(() => {}).then(async () => {
      const all = allKinds().sort((a, b) => priority(a) - priority(b));
      this.kinds = await listable(all, namespace);
      this.omitted.forbidden = all.filter((kind) => isSearched(kind) && !this.kinds.includes(kind));
      changed();
    });
  }

  /** Reads the names, on the first call only. */
  load() {
    return (this.#loaded ??= this.discovered.then(async () => {
      const queue = this.kinds.filter(isSearched).values();
      await Promise.all(Array.from({ length: CONCURRENCY }, async () => {
        for (const kind of queue) if (!this.#signal.aborted) await this.#read(kind).catch(() => this.omitted.failed.push(kind));
      }));
      this.isComplete = true;
      this.#changed();
    }));
  }

  /** @param {Kind} kind */
  async #read(kind) {
    /** @type {{name: string, namespace?: string}[]} */
    const names = [];
    this.#names.set(kind, names);
    for (let next = ""; ; ) {
      const room = Math.min(KIND_MAX - names.length, TOTAL_MAX - this.size);
      if (room <= 0) return void this.omitted.truncated.push(kind);
      const signal = AbortSignal.any([this.#signal, AbortSignal.timeout(REQUEST_TIMEOUT)]);
      const page = await request(apiPath(kind, this.#namespace) + query({ limit: Math.min(PAGE, room), continue: next }), { accept: METADATA, signal });
      /** @type {Item[]} */
      const items = page.items ?? [];
      for (const { metadata } of items.slice(0, room)) names.push({ name: metadata.name, namespace: metadata.namespace });
      this.size += Math.min(items.length, room);
      this.#changed();
      next = page.metadata?.continue ?? "";
      if (!next && items.length <= room) return;
    }
  }

  /** One word must be in an object's name; each other one may instead be its kind or namespace, as in `svc shop/web`. @param {string} text @returns {Match[]} */
  find(text) {
    const words = text.toLowerCase().split(/[\s/]+/).filter(Boolean);
    /** @type {Match[]} */
    const matches = [];
    for (const kind of this.kinds) {
      const aliases = wordsOf(kind);
      const kindRank = rankKind(kind, aliases, words);
      if (kindRank !== undefined) matches.push({ kind, rank: kindRank });
      for (const { name, namespace } of words.length ? (this.#names.get(kind) ?? []) : []) {
        const lower = name.toLowerCase();
        const named = words.filter((word) => lower.includes(word));
        if (!named.length || !words.every((word) => named.includes(word) || word === namespace || aliases.includes(word))) continue;
        const rank = named.includes(lower) ? RANK.name : named.some((word) => lower.startsWith(word)) ? RANK.startOfName : RANK.partOfName;
        matches.push({ kind, name, namespace, rank });
      }
    }
    return matches.sort((a, b) => a.rank - b.rank);
  }
}

/** Kinds without `watch` are computed, as metrics are, and the names of events repeat those of their objects. @param {Kind} kind */
function isSearched({ verbs, plural }) {
  return verbs.includes("list") && verbs.includes("watch") && plural !== "events";
}

/** Without words, the common kinds are offered. @param {Kind} kind @param {string[]} aliases @param {string[]} words */
function rankKind({ id }, aliases, words) {
  if (!words.length) return COMMON.includes(id) ? RANK.kind : undefined;
  const joined = words.join("");
  if (aliases.includes(joined)) return RANK.kind;
  if (id.startsWith(joined)) return RANK.startOfKind;
  return words.every((word) => id.includes(word)) ? RANK.partOfKind : undefined;
}
