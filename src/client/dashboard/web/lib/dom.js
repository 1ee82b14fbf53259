// Building and updating elements. Strings only ever become text nodes or attribute values; the page's policy forbids parsing markup.

/** @typedef {Record<string, string | number | boolean | null | undefined | Labels | ((event: Json) => unknown)>} Attributes */

const SVG_TAGS = new Set(["svg", "path", "line", "circle"]);
/** Control characters, and those that reverse the text around them. */
const INVISIBLE = /[^\P{Cc}\t\n\r]|[\u202a-\u202e\u2066-\u2069]/gu;

/** @type {WeakMap<EventTarget, Record<string, (event: Event) => unknown>>} */
const handlers = new WeakMap();
/** @type {WeakSet<Node>} */
const owned = new WeakSet();

/** @param {Event} event */
function dispatch(event) {
  if (event.currentTarget) handlers.get(event.currentTarget)?.[event.type]?.(event);
}

/** @param {Element} element @param {Record<string, (event: Event) => unknown>} events */
function listen(element, events) {
  handlers.set(element, events);
  for (const type of Object.keys(events)) element.addEventListener(type, dispatch);
}

/** @param {string} text */
const visible = (text) => text.replace(INVISIBLE, (character) => `<U+${character.charCodeAt(0).toString(16).toUpperCase().padStart(4, "0")}>`);

/** @param {Child[]} children @param {Node[]} nodes @returns {Node[]} */
function toNodes(children, nodes = []) {
  for (const child of children) {
    if (Array.isArray(child)) toNodes(child, nodes);
    else if (child instanceof Node) nodes.push(child);
    else if (child || child === 0) nodes.push(new Text(visible(String(child))));
  }
  return nodes;
}

/**
 * An element. `onTYPE` is a listener, `style` an object of properties, and an attribute that is false or missing is left out.
 * @template {string} T
 * @param {T} tag @param {Attributes} attributes @param {Child[]} children
 * @returns {T extends keyof HTMLElementTagNameMap ? HTMLElementTagNameMap[T] : SVGElement}
 */
export function h(tag, attributes = {}, ...children) {
  const element = SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  /** @type {Record<string, (event: Event) => unknown> | undefined} */
  let events;
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") (events ??= {})[name.slice(2)] = value;
    else if (value && typeof value === "object") for (const [property, text] of Object.entries(value)) element.style.setProperty(property, text);
    else if (value !== false && value != null) element.setAttribute(name, value === true ? "" : String(value));
  }
  if (events) listen(element, events);
  for (const node of toNodes(children)) element.append(node);
  return /** @type {Json} */ (element);
}

/**
 * Marks an element whose content is updated by its creator: `patch` puts it in place as it is.
 * @template {Element} T @param {T} element
 */
export function own(element) {
  owned.add(element);
  return element;
}

/**
 * Gives `parent` these children while keeping the nodes that it has, so that focus, selection and scroll positions survive an update.
 * @param {Element} parent @param {Child[]} children
 */
export function patch(parent, ...children) {
  const wanted = toNodes(children);
  wanted.forEach((next, index) => {
    const current = parent.childNodes[index];
    if (!current) parent.append(next);
    else if (current !== next && !adopt(current, next)) current.replaceWith(next);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/** Makes `current` equal to `next`, if it can stand for it. @param {Node} current @param {Node} next */
function adopt(current, next) {
  if (current.nodeName !== next.nodeName || owned.has(current) || owned.has(next)) return false;
  if (!(current instanceof Element && next instanceof Element)) {
    if (current.nodeValue !== next.nodeValue) current.nodeValue = next.nodeValue;
    return true;
  }
  // A button must not turn into another one under the user's finger.
  if (current.getAttribute("data-key") !== next.getAttribute("data-key")) return false;
  // The user opens and closes <details>.
  for (const name of current.getAttributeNames()) if (!next.hasAttribute(name) && name !== "open") current.removeAttribute(name);
  for (const { name, value } of next.attributes) {
    if (current.getAttribute(name) === value) continue;
    if (name === "style") /** @type {HTMLElement} */ (current).style.cssText = value;
    else current.setAttribute(name, value);
  }
  listen(current, handlers.get(next) ?? {});
  patch(current, [...next.childNodes]);
  return true;
}

/** The second half of a double click, or a held Enter key, must not press the button that the first has brought up. */
export function ignoreRepeatedPresses() {
  /** @param {Event} event @param {string} selector */
  const ignore = (event, selector) => {
    if (!(event.target instanceof Element && event.target.closest(selector))) return;
    event.preventDefault();
    event.stopPropagation();
  };
  addEventListener("click", (event) => event.detail > 1 && ignore(event, "button:not(.grid *, .touch *)"), true);
  addEventListener("keydown", (event) => event.repeat && event.key === "Enter" && ignore(event, "button, dialog"), true);
}

/** Resolves after the time, or earlier when the signal aborts. @param {number} milliseconds @param {AbortSignal} [signal] @returns {Promise<void>} */
export function sleep(milliseconds, signal) {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve();
    };
    const timer = setTimeout(wake, signal?.aborted ? 0 : milliseconds);
    signal?.addEventListener("abort", wake);
  });
}

/** Runs `work` now and then at an interval, while the tab is visible. @param {number} milliseconds @param {AbortSignal} signal @param {() => unknown} work */
export async function repeat(milliseconds, signal, work) {
  while (!signal.aborted) {
    await work();
    await sleep(milliseconds, signal);
    while (document.hidden && !signal.aborted) await sleep(500, signal);
  }
}

/** A function that runs `work` soon, and at most once in the interval. @param {number} milliseconds @param {() => void} work */
export function throttle(milliseconds, work) {
  let isPending = false;
  let last = -Infinity;
  return () => {
    if (isPending) return;
    isPending = true;
    setTimeout(() => {
      isPending = false;
      work();
      last = performance.now();
    }, Math.max(0, last + milliseconds - performance.now()));
  };
}
