// Requests to the dashboard's server, and through it to the cluster.

/** Storage is per origin, port included, and shared by the tabs. */
export const SESSION_KEY = "session";
const LINK = /^#code=(\w+)$/;

export class ApiError extends Error {
  /** @param {number} code 0 when the dashboard itself is unreachable @param {string} reason @param {string} message */
  constructor(code, reason, message) {
    super(message);
    this.code = code;
    this.reason = reason;
  }

  /** Whether the connection is at fault, not the request. */
  get isOffline() {
    return this.code === 0 || this.reason === "Unreachable";
  }
}

/** @param {unknown} error */
export const codeOf = (error) => (error instanceof ApiError ? error.code : -1);
/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));
export const dashboardDown = () => new ApiError(0, "", "The dashboard does not respond. Check that `coracle dashboard`, and any ssh tunnel to it, is still running.");

/** @type {(error: ApiError) => void} */
let signedOut = () => {};
/** @param {(error: ApiError) => void} listener */
export function onSignedOut(listener) {
  signedOut = listener;
}

/** @type {(error: ApiError | null) => void} */
let connectionChanged = () => {};
/** @param {(error: ApiError | null) => void} listener */
export function onConnection(listener) {
  connectionChanged = listener;
}

/** Reports a failure to the listeners that it concerns. @param {ApiError} error */
export function report(error) {
  if (error.isOffline) connectionChanged(error);
  else if (error.code === 401 && error.reason.endsWith("Required")) signedOut(error);
  return error;
}

export const reportOnline = () => connectionChanged(null);

/** @param {Json} status */
export const fromStatus = (status) => new ApiError(status.code ?? 500, String(status.reason ?? ""), String(status.message ?? "the request failed"));

/** JSON whose integers beyond 2^53 are written back unchanged. @param {string} text @returns {Json} */
export function parse(text) {
  const raw = /** @type {Json} */ (JSON).rawJSON;
  if (!raw || !/[:,[]\s*-?\d{16}/.test(text)) return JSON.parse(text);
  /** @type {Json} */
  const exact = (/** @type {string} */ _, /** @type {Json} */ value, /** @type {Json} */ context) =>
    Number.isInteger(value) && !Number.isSafeInteger(value) ? raw(context.source) : value;
  return JSON.parse(text, exact);
}

/** @typedef {{method?: string, body?: Json, type?: string, accept?: string, signal?: AbortSignal, warnings?: string[]}} Options */

/** A request to the dashboard's server. The response's warnings are appended to `warnings`. @param {string} path @param {Options} options @returns {Promise<Json>} */
export async function own(path, { method, body, type = "application/json", accept = "application/json", signal, warnings } = {}) {
  const session = localStorage.getItem(SESSION_KEY);
  const headers = { accept, "content-type": type, authorization: `Bearer ${session}` };
  let response, text;
  try {
    response = await fetch(`/-/${path}`, { method: method ?? (body === undefined ? "GET" : "POST"), headers, body: JSON.stringify(body), signal });
    text = await response.text();
  } catch (error) {
    throw signal?.aborted ? error : report(dashboardDown());
  }
  for (const [, warning] of (response.headers.get("warning") ?? "").matchAll(/299 \S+ "((?:[^"\\]|\\.)*)"/g)) warnings?.push(warning.replace(/\\(.)/g, "$1"));
  if (response.ok) return parse(text);
  let status;
  try {
    status = JSON.parse(text);
  } catch {
    // A proxy on the way may respond with plain text.
  }
  const error = fromStatus({ message: text.slice(0, 500) || response.statusText, ...status, code: response.status });
  // The late refusal of an earlier session does not end the present one.
  throw session === localStorage.getItem(SESSION_KEY) ? report(error) : error;
}

/** A request to the cluster. @param {string} path @param {Options} [options] @returns {Promise<Json>} */
export async function request(path, options) {
  const response = await own(`cluster${path}`, options);
  reportOnline();
  return response;
}

/** A query string of the parameters that have a value. @param {Record<string, string | number | boolean | null | undefined>} parameters */
export function query(parameters) {
  const text = String(new URLSearchParams(Object.entries(parameters).flatMap(([key, value]) => (value ? [[key, String(value)]] : []))));
  return text && `?${text}`;
}

/** Returns why the proof was refused, or nothing. An earlier session outlasts a refusal. @param {{code: string} | {token: string}} proof @returns {Promise<string>} */
export async function signIn(proof) {
  const response = await fetch("/-/session", { method: "POST", body: JSON.stringify(proof) }).catch(() => Promise.reject(dashboardDown()));
  const { id, message } = await response.json();
  if (response.ok) localStorage.setItem(SESSION_KEY, id);
  return message ?? "";
}

export const hasLink = () => LINK.test(location.hash);

/** Signs in with the code in the URL, if it has one. */
export async function redeemLink() {
  const code = LINK.exec(location.hash)?.[1];
  if (!code) return "";
  const refusal = await signIn({ code });
  history.replaceState(null, "", location.pathname + location.search);
  return refusal;
}

/** A WebSocket cannot set headers, so the session travels as a subprotocol, as tokens do in Kubernetes. @param {string} path */
export function openSocket(path) {
  const session = btoa(localStorage.getItem(SESSION_KEY) ?? "-").replaceAll("=", "");
  return new WebSocket(`${location.origin.replace("http", "ws")}/-/${path}`, ["coracle", `base64url.bearer.authorization.k8s.io.${session}`]);
}
