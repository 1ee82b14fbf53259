// Draws the frames of `screen.rs` and turns keys into what a terminal sends.

import { h, patch } from "../lib/dom.js";

const HISTORY_MAX = 2000;
/** Characters of a paste in one message. */
const PASTE_PIECE = 4096;
const PALETTE = ["#3b4650", "#ff8f87", "#7fd99a", "#f0cb6a", "#8ab8ff", "#d9a5ff", "#6fd6dd", "#d5dde3", "#94a1ac", "#ffaea8", "#a3ebb8", "#ffe099", "#b0d0ff", "#e8c5ff", "#a0ebf0", "#ffffff"];
/** @type {Record<string, string>} */
const KEYS = {
  ...{ Enter: "\r", Backspace: "\x7f", Tab: "\t", Escape: "\x1b", Insert: "\x1b[2~", Delete: "\x1b[3~", PageUp: "\x1b[5~", PageDown: "\x1b[6~" },
  ...Object.fromEntries(["OP", "OQ", "OR", "OS", "[15~", "[17~", "[18~", "[19~", "[20~", "[21~"].map((code, index) => [`F${index + 1}`, `\x1b${code}`])),
};
/** @type {Record<string, string>} */
const CURSOR_KEYS = { ArrowUp: "A", ArrowDown: "B", ArrowRight: "C", ArrowLeft: "D", End: "F", Home: "H" };

/** @typedef {[text: string, foreground: Colour, background: Colour, styles: string]} Span */
/** @typedef {null | number | number[]} Colour */

/** Beyond the first 16, xterm's palette is a cube of six levels and a ramp of greys. @param {Colour} colour @returns {string} */
function toCss(colour) {
  if (typeof colour !== "number") return colour ? `rgb(${colour})` : "";
  if (colour < 16) return PALETTE[colour];
  if (colour >= 232) return toCss([1, 1, 1].map(() => 8 + 10 * (colour - 232)));
  return toCss([36, 6, 1].map((unit) => Math.floor((colour - 16) / unit) % 6).map((level) => level && 55 + 40 * level));
}

/** @param {Span} span */
function toNode([text, foreground, background, styles]) {
  if (foreground === null && background === null && !styles) return text;
  const colours = [toCss(foreground), toCss(background)];
  const [color, behind] = styles.includes("r") ? [colours[1] || "var(--screen)", colours[0] || "var(--screen-text)"] : colours;
  return h("span", { class: [...styles].join(" "), style: { color, "background-color": behind } }, text);
}

export class Terminal {
  #history = h("div");
  #rows = h("div");
  #probe = h("span", { class: "probe", "aria-hidden": "true" }, "0".repeat(50));
  #modes = { applicationCursor: false, bracketedPaste: false };
  #send;
  #input;
  element;

  /** @param {(input: {text: string} | {size: number[]}) => void} send */
  constructor(send) {
    this.#send = send;
    // A text area receives what on-screen keyboards and input methods compose.
    this.#input = h("textarea", {
      ...{ "aria-label": "Terminal input", autocapitalize: "off", autocomplete: "off", autocorrect: "off", spellcheck: "false" },
      onkeydown: (event) => this.#press(event),
      oninput: (event) => event.isComposing || this.#flush(),
      oncompositionend: () => this.#flush(),
      onpaste: (event) => this.#paste(event),
    });
    const onclick = () => getSelection()?.isCollapsed && this.focus();
    this.element = h("div", { class: "terminal fill", role: "log", "aria-label": "Terminal", onclick }, this.#probe, this.#history, this.#rows, this.#input);
    new ResizeObserver(() => this.sendSize()).observe(this.element);
  }

  focus() {
    this.#input.focus({ preventScroll: true });
  }

  sendSize() {
    const { width, height } = this.#probe.getBoundingClientRect();
    const { paddingLeft, paddingTop } = getComputedStyle(this.element);
    const rows = (this.element.clientHeight - 2 * parseFloat(paddingTop)) / height;
    const columns = (this.element.clientWidth - 2 * parseFloat(paddingLeft)) / (width / 50);
    if (rows >= 1 && columns >= 1) this.#send({ size: [rows, columns].map(Math.floor) });
  }

  /** @param {{scrolled: Span[][], rows: (Span[] | null)[], applicationCursor: boolean, bracketedPaste: boolean}} frame */
  draw({ scrolled, rows, ...modes }) {
    const { scrollTop, scrollHeight, clientHeight } = this.element;
    this.#modes = modes;
    for (const spans of scrolled) this.#history.append(h("div", { class: "row" }, spans.map(toNode)));
    for (let excess = this.#history.childElementCount - HISTORY_MAX; excess > 0; excess--) this.#history.firstChild?.remove();
    while (this.#rows.childElementCount > rows.length) this.#rows.lastChild?.remove();
    rows.forEach((spans, index) => spans && patch(this.#rows.children[index] ?? this.#rows.appendChild(h("div", { class: "row" })), spans.map(toNode)));
    if (scrollHeight - scrollTop - clientHeight < 30) this.element.scrollTop = this.element.scrollHeight;
  }

  /** @param {string} text */
  type(text) {
    const characters = [...text];
    for (let start = 0; start < characters.length; start += PASTE_PIECE) this.#send({ text: characters.slice(start, start + PASTE_PIECE).join("") });
    this.element.scrollTop = this.element.scrollHeight;
  }

  #flush() {
    this.type(this.#input.value);
    this.#input.value = "";
  }

  /** @param {ClipboardEvent} event */
  #paste(event) {
    event.preventDefault();
    // An escape in the text could end the bracket early, and the rest would run as commands.
    const text = (event.clipboardData?.getData("text") ?? "").replaceAll("\x1b", "").replace(/\r?\n/g, "\r");
    this.type(this.#modes.bracketedPaste ? `\x1b[200~${text}\x1b[201~` : text);
  }

  /** @param {KeyboardEvent} event */
  #press(event) {
    const sequence = this.#sequenceOf(event);
    if (!sequence) return;
    event.preventDefault();
    this.type(sequence);
  }

  /** Nothing for the keys that stay the browser's: text, copy, paste, and Shift+Tab to leave. @param {KeyboardEvent} event */
  #sequenceOf({ key, ctrlKey, altKey, shiftKey, metaKey, isComposing }) {
    if (metaKey || isComposing || (shiftKey && ["Tab", "Insert"].includes(key))) return "";
    const modifiers = Number(shiftKey) + 2 * Number(altKey) + 4 * Number(ctrlKey);
    if (key in CURSOR_KEYS) return `\x1b${modifiers ? `[1;${modifiers + 1}` : this.#modes.applicationCursor ? "O" : "["}${CURSOR_KEYS[key]}`;
    if (key in KEYS) return KEYS[key];
    // Control with Alt is AltGr, which types characters.
    if (ctrlKey && !altKey && !shiftKey && /^[a-uw-z[\\\]_ ]$/.test(key)) return String.fromCharCode(key.charCodeAt(0) & 0x1f);
    return altKey && !ctrlKey && /^[a-z.]$/.test(key) ? `\x1b${key}` : "";
  }
}
