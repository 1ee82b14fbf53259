// The log of one container, followed across lost connections.

import { ApiError, codeOf, messageOf, query } from "./api.js";
import { sleep } from "./dom.js";
import { builtIn, pathOf } from "./kinds.js";
import { stream } from "./streams.js";

const RETRY_DELAY = 1500;
/** Characters of a line that are kept. */
const LINE_MAX = 1_000_000;
const STAMPED = /^(\d{4}-\d\d-\d\dT[\d:]{8})(?:\.(\d+))?(Z|[+-][\d:]{5}) ?/;
/** Colours, other control sequences of terminals, and the end of a line from one. */
// eslint-disable-next-line no-control-regex
const SEQUENCES = /\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[ -/]*[0-~])|\r$/g;

/** `time` is in UTC with nine decimals, so that it sorts as text. @typedef {{time: string, text: string}} Line */

/** @param {string} raw @param {string} otherwise the time of a line without one @returns {Line} */
export function toLine(raw, otherwise) {
  const [stamp = "", seconds, fraction = "", zone] = STAMPED.exec(raw) ?? [];
  const utc = zone === "Z" || !stamp ? seconds : new Date(seconds + zone).toISOString().slice(0, 19);
  const text = raw.slice(stamp.length, stamp.length + LINE_MAX).replace(SEQUENCES, "").replaceAll("\r", " ");
  return { time: stamp ? `${utc}.${fraction.padEnd(9, "0")}Z` : otherwise, text: raw.length > stamp.length + LINE_MAX ? `${text}…` : text };
}

/**
 * Reads one run of a container until its log ends or the signal aborts.
 * @param {Item} pod @param {{container: string, previous: boolean, tailLines: number, isRunning: () => boolean}} options
 * @param {AbortSignal} signal @param {(lines: Line[], error?: string) => void} receive
 */
export async function followLog(pod, { container, previous, tailLines, isRunning }, signal, receive) {
  let last = "";
  /** How many lines of that time were delivered. */
  let delivered = 0;
  while (!signal.aborted) {
    // `sinceTime` has whole seconds, so a resumed stream repeats lines.
    let [resumedAt, repeated] = [last, delivered];
    const isNew = (/** @type {Line} */ { time }) => {
      if (time < resumedAt || (time === resumedAt && repeated-- > 0)) return false;
      [resumedAt, delivered, last] = ["", time === last ? delivered + 1 : 1, time];
      return true;
    };
    const start = last ? { sinceTime: `${last.slice(0, 19)}Z` } : { tailLines };
    const path = pathOf(builtIn("pods"), pod, "log") + query({ container, previous, follow: !previous, timestamps: true, ...start });
    try {
      await stream(path, "*/*", signal, (lines) => receive(lines.map((raw) => toLine(raw, last)).filter(isNew)));
      await sleep(RETRY_DELAY, signal);
      if (previous || !isRunning()) return;
    } catch (error) {
      // The page reports a lost connection itself. A node that restarts knows its containers again soon.
      if (!(error instanceof ApiError && error.isOffline)) receive([], messageOf(error));
      if (codeOf(error) === 403 || (codeOf(error) >= 400 && codeOf(error) < 500 && !isRunning())) return;
      await sleep(RETRY_DELAY, signal);
    }
  }
}
