// Times and quantities, as Kubernetes writes them and as people read them.

/** @type {Record<string, number>} */
const FACTORS = { n: 1e-9, u: 1e-6, m: 1e-3, k: 1e3, M: 1e6, G: 1e9, T: 1e12, P: 1e15, E: 1e18, Ki: 2 ** 10, Mi: 2 ** 20, Gi: 2 ** 30, Ti: 2 ** 40, Pi: 2 ** 50, Ei: 2 ** 60 };
/** @type {Record<string, number>} */
const SECONDS = { y: 31_536_000, d: 86_400, h: 3600, m: 60, s: 1 };

/** The number that a quantity such as `250m` or `1Gi` stands for; NaN for other text. @param {unknown} text */
export function quantity(text) {
  const match = /^([+-]?[\d.]+(?:[eE][+-]?\d+)?)([KMGTPE]i|[numkMGTPE])?$/.exec(String(text));
  return match ? Number(match[1]) * (FACTORS[match[2]] ?? 1) : NaN;
}

/** The seconds of a duration in a table, such as `3d4h`; NaN for other text. @param {unknown} text */
export function parseDuration(text) {
  if (typeof text !== "string" || !/^(\d+[ydhms])+$/.test(text)) return NaN;
  return [...text.matchAll(/(\d+)(\D)/g)].reduce((sum, [, count, unit]) => sum + Number(count) * SECONDS[unit], 0);
}

/** @param {number} seconds */
export function duration(seconds) {
  const [unit, size] = Object.entries(SECONDS).find(([, size]) => seconds >= 2 * size) ?? ["s", 1];
  return `${Math.max(0, Math.floor(seconds / size))}${unit}`;
}

/** The time since a timestamp; empty without one. @param {string | number | undefined} time */
export function age(time) {
  const then = new Date(time ?? NaN).getTime();
  return Number.isNaN(then) ? "" : duration((Date.now() - then) / 1000);
}

/** @param {number} count */
export function bytes(count) {
  const power = Math.min(5, Math.max(0, Math.floor(Math.log2(count) / 10)));
  const value = count / 1024 ** power;
  return `${value < 10 ? Number(value.toFixed(1)) : Math.round(value)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/** @param {number} count */
export function cores(count) {
  return count >= 1 ? plural(Number(count.toFixed(1)), "core") : `${Number((count * 1000).toFixed(count < 0.01 ? 1 : 0))}m`;
}

/** @param {number} count @param {string} noun */
export function plural(count, noun) {
  return `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
}

/** The end of a generated name, which alone tells the pods of a workload apart. @param {string} pod @param {string} workload */
export function shortName(pod, workload) {
  return pod.startsWith(`${workload}-`) && pod.length > workload.length + 8 ? `${workload}-…${pod.slice(-5)}` : pod;
}

/** Any JSON value in one line. @param {unknown} value */
export function toText(value) {
  return typeof value === "string" ? value : value == null ? "" : JSON.stringify(value);
}

/** The items of a field that should be a list of objects; custom resources may hold anything. @param {unknown} value @returns {Json[]} */
export function entries(value) {
  return Array.isArray(value) ? value.filter((entry) => entry && typeof entry === "object") : [];
}

/** A label selector, or a plain map of labels, in the syntax of queries. @param {Json} selector */
export function selectorText(selector) {
  const isStructured = typeof selector?.matchLabels === "object" || Array.isArray(selector?.matchExpressions);
  const equal = Object.entries((isStructured ? selector.matchLabels : selector) ?? {}).map(([key, value]) => `${key}=${toText(value)}`);
  const expressions = entries(selector?.matchExpressions).map(({ key, operator, values }) =>
    operator === "Exists" ? key : operator === "DoesNotExist" ? `!${key}` : `${key} ${String(operator).toLowerCase()} (${values})`,
  );
  return [...equal, ...expressions].join(",");
}
