// A collection that follows the cluster: list, then watch, and after a failure resume or list again.

import { ApiError, codeOf, fromStatus, parse, query, request } from "./api.js";
import { sleep } from "./dom.js";
import { BACKUP_ANNOTATIONS } from "./health.js";
import { apiPath } from "./kinds.js";
import { stream } from "./streams.js";

export const TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
/** The first page is small, so that rows appear at once. */
const PAGES = [200, 2000];
const POLL_INTERVAL = 15_000;
const RETRY_DELAYS = [250, 500, 1000, 2000, 3000];
/** A watch is renewed after this many seconds, in case its connection died silently. */
const WATCH_TIMEOUT = 300;

/** @typedef {{namespace?: string, name?: string, labels?: string, fields?: string, table?: boolean, max?: number}} Selection */

export class Live {
  /** By UID. @type {Map<string, Item>} */
  items = new Map();
  /** @type {Column[]} */
  columns = [];
  /** The first list is complete. */
  isLoaded = false;
  /** There are more objects than `max`. */
  isTruncated = false;
  /** Why it cannot be listed. @type {unknown} */
  error = null;

  #kind;
  #selection;
  #signal;
  #changed;
  #version = "";

  /** @param {Kind} kind @param {Selection} selection @param {AbortSignal} signal @param {() => void} changed */
  constructor(kind, selection, signal, changed) {
    this.#kind = kind;
    this.#selection = { max: 50_000, ...selection };
    this.#signal = signal;
    this.#changed = changed;
    this.#run();
  }

  get list() {
    return [...this.items.values()];
  }

  /** There is nothing more to wait for. */
  get isSettled() {
    return this.isLoaded || Boolean(this.error);
  }

  async #run() {
    for (let failures = 0; !this.#signal.aborted; ) {
      const began = Date.now();
      try {
        if (!this.#version) await this.#load();
        await this.#watch();
      } catch (error) {
        if (this.#signal.aborted) return;
        // After a lost connection the watch resumes, and the last known objects stay in view.
        if (!(error instanceof ApiError && error.isOffline && this.#version)) {
          this.#version = "";
          if (codeOf(error) !== 410) this.#fail(error);
        }
        if ([403, 404].includes(codeOf(error))) await sleep(POLL_INTERVAL, this.#signal);
      }
      failures = Date.now() - began > POLL_INTERVAL ? 0 : failures + 1;
      await sleep(RETRY_DELAYS[Math.min(failures, RETRY_DELAYS.length - 1)], this.#signal);
    }
  }

  /** @param {unknown} error */
  #fail(error) {
    if (this.isLoaded && ![401, 403, 404].includes(codeOf(error))) return;
    this.error = error;
    this.isLoaded = false;
    this.items = new Map();
    this.#changed();
  }

  /** @param {Record<string, string | number | boolean | undefined>} parameters */
  #path(parameters) {
    const { namespace, name, labels, fields } = this.#selection;
    const fieldSelector = name ? nameSelector(name) : fields;
    return apiPath(this.#kind, namespace) + query({ labelSelector: labels, fieldSelector, ...parameters });
  }

  get #accept() {
    return this.#selection.table ? TABLE : "application/json";
  }

  async #load() {
    // A repeated list replaces the objects only when it is complete.
    const items = this.isLoaded ? new Map() : this.items;
    items.clear();
    let next = "";
    do {
      const path = this.#path({ limit: Math.min(PAGES[next ? 1 : 0], this.#selection.max), continue: next });
      const page = await request(path, { accept: this.#accept, signal: this.#signal }).catch((error) => this.#getInstead(error));
      for (const item of this.#unpack(page)) items.set(keyOf(item), item);
      next = page.metadata?.continue ?? "";
      this.#version = page.metadata?.resourceVersion ?? "";
      this.error = null;
      if (next) this.#changed();
      // An incomplete list must not be resumed by a watch.
      if (next && items.size < this.#selection.max) this.#version = "";
    } while (next && items.size < this.#selection.max);
    this.items = items;
    this.isTruncated = Boolean(next);
    this.isLoaded = true;
    this.#changed();
  }

  /** A user may be allowed to get an object but not to list it. @param {unknown} error */
  async #getInstead(error) {
    const { namespace, name } = this.#selection;
    if (!name || ![400, 403, 405].includes(codeOf(error))) throw error;
    return { items: [await request(apiPath(this.#kind, namespace, name), { signal: this.#signal })] };
  }

  async #watch() {
    if (this.#version && this.#kind.verbs.includes("watch")) {
      const path = this.#path({ watch: true, resourceVersion: this.#version, allowWatchBookmarks: true, timeoutSeconds: WATCH_TIMEOUT });
      const signal = AbortSignal.any([this.#signal, AbortSignal.timeout((WATCH_TIMEOUT + 30) * 1000)]);
      try {
        return await stream(path, this.#accept, signal, (lines) => this.#receive(lines));
      } catch (error) {
        if (![403, 405].includes(codeOf(error))) throw error;
      }
    }
    this.#version = "";
    await sleep(POLL_INTERVAL, this.#signal);
  }

  /** @param {string[]} lines */
  #receive(lines) {
    for (const { type, object } of lines.filter(Boolean).map(parse)) {
      if (type === "ERROR") throw fromStatus(object);
      const items = type === "BOOKMARK" ? [] : this.#unpack(object.kind === "Table" ? object : { items: [object] });
      this.#version = object.metadata?.resourceVersion || items[0]?.metadata.resourceVersion || this.#version;
      for (const item of items) {
        if (type === "DELETED") this.items.delete(keyOf(item));
        else if (this.items.has(keyOf(item)) || this.items.size < this.#selection.max) this.items.set(keyOf(item), item);
        else this.isTruncated = true;
      }
    }
    this.#changed();
  }

  /** @param {Json} page @returns {Item[]} */
  #unpack(page) {
    if (page.columnDefinitions?.length && JSON.stringify(page.columnDefinitions) !== JSON.stringify(this.columns)) this.columns = page.columnDefinitions;
    const { apiVersion, kind } = this.#kind;
    /** @type {Item[]} */
    const items = page.kind === "Table" ? (page.rows ?? []).map(toRow) : (page.items ?? []).map((/** @type {Item} */ item) => ({ ...item, apiVersion, kind }));
    for (const item of items) delete item.metadata.managedFields;
    return items;
  }
}

/** Annotations are large, and those of a Secret may hold its data, so a row keeps only those of its columns. @param {Json} row @returns {Item} */
export function toRow({ cells, object }) {
  const all = object?.metadata?.annotations ?? {};
  const kept = BACKUP_ANNOTATIONS.filter((key) => key in all).map((key) => [key, all[key]]);
  const annotations = kept.length ? Object.fromEntries(kept) : undefined;
  return { cells, received: Date.now(), metadata: { name: String(cells[0]), ...object?.metadata, annotations } };
}

/** @param {string} name */
export const nameSelector = (name) => `metadata.name=${name.replace(/[\\,=]/g, "\\$&")}`;

/** Kinds that are not stored have no UID. @param {Item} item */
export function keyOf({ metadata }) {
  return metadata.uid ?? `${metadata.namespace}/${metadata.name}`;
}
