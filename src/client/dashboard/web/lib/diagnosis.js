// The findings of the rules that `coracle status` runs. The page has no rules of its own.

import { ApiError, own, query } from "./api.js";
import { sleep } from "./dom.js";
import { plural } from "./format.js";

/** The least pause after a diagnosis, and the further one without changes: findings also appear by time alone. */
const PACE = { namespace: { pause: 1500, interval: 10_000 }, cluster: { pause: 5000, interval: 25_000 } };
/** Changes come in bursts. */
const DEBOUNCE_DELAY = 500;
/** A diagnosis lists many kinds, so the pause after one is a multiple of its duration. */
const PAUSE_FACTOR = 4;
const REQUEST_TIMEOUT = 120_000;

/** A report that follows the cluster while the tab is visible. */
export class Diagnosis {
  /** Missing before the first response and after a failure. @type {FindingReport | undefined} */
  report;
  /** Why there is no report. @type {unknown} */
  error = null;
  /** How many requests have begun, and which of them `report` is from. */
  rounds = { begun: 0, reported: 0 };

  #outdated = new AbortController();

  /** @param {string} namespace empty for all @param {AbortSignal} signal @param {() => void} changed */
  constructor(namespace, signal, changed) {
    this.#run(namespace, signal, changed);
  }

  /** Objects have changed, so the next request does not wait for the interval. */
  refresh() {
    this.#outdated.abort();
  }

  /** @param {string} namespace @param {AbortSignal} signal @param {() => void} changed */
  async #run(namespace, signal, changed) {
    const { pause, interval } = namespace ? PACE.namespace : PACE.cluster;
    while (!signal.aborted) {
      if (!document.hidden) {
        const began = performance.now();
        this.#outdated = new AbortController();
        await this.#load(namespace, signal);
        if (signal.aborted) return;
        changed();
        await sleep(Math.max(pause, PAUSE_FACTOR * (performance.now() - began)), signal);
        await sleep(interval, AbortSignal.any([signal, this.#outdated.signal]));
      }
      await sleep(DEBOUNCE_DELAY, signal);
    }
  }

  /** @param {string} namespace @param {AbortSignal} signal */
  async #load(namespace, signal) {
    const round = ++this.rounds.begun;
    try {
      const { findings = [], pending = [], unchecked = [], traffic } = await own(`findings${query({ namespace })}`, { signal: AbortSignal.any([signal, AbortSignal.timeout(REQUEST_TIMEOUT)]) });
      [this.report, this.error] = [{ findings, pending, unchecked, traffic }, null];
      this.rounds.reported = round;
    } catch (error) {
      // Without a connection the whole page shows its last state, and says so.
      if (!(error instanceof ApiError && error.isOffline && this.report)) [this.report, this.error] = [undefined, error];
    }
  }
}

/** @param {Item} object @returns {Reference} */
export const referenceTo = ({ apiVersion, kind, metadata: { namespace, name } }) => ({ apiVersion, kind, namespace, name });

/** The same for all versions of an object. @param {Reference} reference */
export const idOf = ({ apiVersion, kind, namespace = "", name }) => `${kind}.${apiVersion.slice(0, apiVersion.indexOf("/") + 1)}${namespace}/${name}`;

/** @param {Unchecked} unchecked @param {string | undefined} namespace @param {(id: string) => boolean} isMeant */
export const concerns = ({ objects = [] }, namespace, isMeant) =>
  !objects.length || objects.some((one) => (one.kind === "Namespace" && one.name === namespace) || isMeant(idOf(one)));

/** The object of a finding, and those that it affects. @param {Finding} finding */
export const subjectsOf = ({ object, affected = [] }) => (object ? [object, ...affected] : affected);

/** @param {Finding} finding */
export const isProblem = ({ severity }) => severity !== "advice";

/** Also true of server errors that the proxy has not confirmed, which are only advice. @param {Finding[]} findings */
export const requestsFail = (findings) => findings.some(({ code }) => code === "requests-failing");

/** What "healthy" rests on. Ready pods alone do not show that an application works. @param {Totals[] | undefined} traffic missing if it is not known */
export function basisOf(traffic) {
  const checked = "The state and the events of the objects were checked.";
  if (!traffic) return `${checked} Responses were not.`;
  const sum = (/** @type {keyof Totals} */ field) => traffic.reduce((total, one) => total + one[field], 0);
  if (!sum("requests")) return `${checked} No requests were seen by the ingress proxy.`;
  return `${checked} The ingress proxy has seen ${plural(sum("requests"), "request")}, ${sum("errors").toLocaleString("en")} with a server error.`;
}

/** The tone of the worst problem; undefined without one. @param {Finding[]} findings @returns {Tone | undefined} */
export function worstTone(findings = []) {
  if (findings.some(({ severity }) => severity === "critical")) return "bad";
  return findings.some(isProblem) ? "warn" : undefined;
}

/** The findings of each subject by its ID, in their order. @param {Finding[]} findings */
export function bySubject(findings) {
  /** @type {Map<string, Finding[]>} */
  const index = new Map();
  for (const finding of findings) {
    for (const id of new Set(subjectsOf(finding).map(idOf))) {
      if (!index.get(id)?.push(finding)) index.set(id, [finding]);
    }
  }
  return index;
}
