// The URL is the state of the page: links, reloads and the browser's history all lead through `route`.

/** The value of `ns` for all namespaces. */
export const ALL = "*";

/** @type {(url: URL) => void} */
let route = () => {};
/** Whether leaving would lose input. */
export let hasInput = () => false;
/** The path whose views take over the input. */
let inputPath = "";
let shown = "";

/** @param {(url: URL) => void} listener */
export function startRouter(listener) {
  route = (url) => {
    shown = url.href;
    hasInput = () => false;
    listener(url);
  };
  addEventListener("popstate", () => {
    if (location.href.split("#")[0] === shown.split("#")[0]) return;
    if (mayLeaveFor(location.pathname)) route(new URL(location.href));
    else history.pushState(null, "", shown);
  });
  addEventListener("beforeunload", (event) => hasInput() && event.preventDefault());
  document.addEventListener("click", (event) => {
    const link = event.target instanceof Element ? event.target.closest("a") : null;
    const isPlain = !(event.button || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey);
    if (!link?.getAttribute("href")?.startsWith("/") || !isPlain) return;
    event.preventDefault();
    navigate(link.href);
  });
  route(new URL(location.href));
}

/** @param {string} path */
const mayLeaveFor = (path) => !hasInput() || path === inputPath || confirm("Discard the text that was not applied?");

/** Asks before the current view is left while `test` holds. @param {() => boolean} test @param {string} [path] whose views take over the input */
export function guardInput(test, path = "") {
  hasInput = test;
  inputPath = path;
}

/** Leaves a view whose input was applied, unless the user has left it already. @param {AbortSignal} signal of the view @param {string} target */
export function finishInput(signal, target) {
  if (signal.aborted) return;
  guardInput(() => false);
  navigate(target);
}

/** Returns false if the user chose to stay. @param {string} target */
export function navigate(target) {
  const url = new URL(target, location.href);
  if (!mayLeaveFor(url.pathname)) return false;
  if (url.href !== location.href) history.pushState(null, "", url);
  route(url);
  return true;
}

/** The current URL with other parameters; an empty value removes one. @param {Labels} parameters */
export function withParameters(parameters) {
  const url = new URL(location.href);
  for (const [key, value] of Object.entries(parameters)) {
    if (value) url.searchParams.set(key, value);
    else url.searchParams.delete(key);
  }
  return url.pathname + url.search;
}

/** Records a view's own state in the URL, without a new entry in the history. @param {Labels} parameters */
export function remember(parameters) {
  history.replaceState(null, "", withParameters(parameters));
  shown = location.href;
}

/** @param {string} path @param {string} namespace */
export const inNamespace = (path, namespace) => `${path}?ns=${encodeURIComponent(namespace || ALL)}`;
