// The logs of a pod, or of all pods of a workload, merged by time.

import { messageOf } from "../lib/api.js";
import { h, patch, throttle } from "../lib/dom.js";
import { entries, plural, shortName } from "../lib/format.js";
import { containersOf, defaultContainer, statusesOf } from "../lib/health.js";
import { builtIn } from "../lib/kinds.js";
import { Live } from "../lib/live.js";
import { followLog } from "../lib/log.js";
import { ALL, remember } from "../lib/router.js";
import { podsOf } from "../parts/related.js";
import { checkbox, notice, searchBox, select } from "../parts/states.js";

export const LINES_MAX = 5000;
/** Characters of all lines that are kept, and of one line that are drawn. */
const [CHARACTERS_MAX, DRAWN_MAX] = [20_000_000, 10_000];
const STREAMS_MAX = 20;
const COLOURS = 5;

/** @typedef {import("../lib/log.js").Line & {source: string, colour: number, element?: HTMLElement}} Entry */

/** The lines in order of time. The view follows new ones while it is scrolled to its end. */
export class Output {
  /** @type {Entry[]} */
  lines = [];
  search = "";
  /** Characters since the last trim. */
  #added = 0;
  element = h("div", { class: "code log fill", tabindex: 0, role: "log", "aria-label": "Log", "aria-live": "off" });

  /** @param {Entry[]} lines */
  add(lines) {
    this.lines = this.lines.concat(lines);
    this.#added += lines.reduce((sum, { text }) => sum + text.length, 0);
    if (this.lines.length > 2 * LINES_MAX || this.#added > CHARACTERS_MAX) this.#trim();
  }

  #trim() {
    this.lines.sort((a, b) => (a.time < b.time ? -1 : Number(a.time > b.time)));
    this.#added = 0;
    let room = CHARACTERS_MAX;
    const surplus = this.lines.findLastIndex(({ text }, index) => (room -= text.length) < 0 || index < this.lines.length - LINES_MAX) + 1;
    for (const { element } of this.lines.splice(0, surplus)) element?.remove();
  }

  /** @param {boolean} keepsLines */
  reset(keepsLines) {
    this.element.replaceChildren();
    this.lines = keepsLines ? this.lines.map((line) => ({ ...line, element: undefined })) : [];
  }

  get matching() {
    const wanted = this.search.toLowerCase();
    return wanted ? this.lines.filter(({ text, source }) => text.toLowerCase().includes(wanted) || source.includes(wanted)) : this.lines;
  }

  /** The number of lines, for the toolbar. */
  get count() {
    const all = plural(this.lines.length, "line");
    return this.search ? `${this.matching.length.toLocaleString("en")} of ${all}` : `${this.lines.length >= LINES_MAX ? "Last " : ""}${all}`;
  }

  draw() {
    const { scrollTop, scrollHeight, clientHeight } = this.element;
    this.#trim();
    const pattern = this.search && new RegExp(`(${this.search.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i");
    /** @type {HTMLElement | null} */
    let next = null;
    for (const line of this.matching.toReversed()) {
      if (!line.element) {
        const drawn = line.text.length > DRAWN_MAX ? `${line.text.slice(0, DRAWN_MAX)}… (Download has the rest)` : line.text;
        const text = pattern ? drawn.split(pattern).map((part, index) => (index % 2 ? h("mark", {}, part) : part)) : drawn;
        line.element = h("div", {}, h("time", {}, `${line.time.slice(0, 23)} `), line.source && h("span", { class: `source c${line.colour}` }, `${line.source} `), text);
        this.element.insertBefore(line.element, next);
      }
      next = line.element;
    }
    if (scrollHeight - scrollTop - clientHeight < 30) this.element.scrollTop = this.element.scrollHeight;
  }
}

/** @param {string} name @param {Entry[]} lines */
function download(name, lines) {
  const href = URL.createObjectURL(new Blob(lines.map(({ time, source, text }) => `${[time, source].filter(Boolean).join(" ")} ${text}\n`)));
  h("a", { href, download: `${name}.log` }).click();
  URL.revokeObjectURL(href);
}

/** @param {Output} output @param {string} file the name of a download @param {() => void} draw @param {Child} status @param {Child[]} choices */
export function toolbarOf(output, file, draw, status, ...choices) {
  const search = searchBox("Search the log", "", (text) => {
    output.search = text;
    output.reset(true);
    draw();
  });
  const style = (/** @type {string} */ label, /** @type {string} */ name) => checkbox(label, false, (checked) => output.element.classList.toggle(name, checked));
  const save = h("button", { onclick: () => download(file, output.matching) }, "Download");
  return h("div", { class: "toolbar" }, search, choices, style("Times", "timed"), style("Wrap", "wrapped"), h("div", { class: "toolbar end" }, status, save));
}

/** @param {Subject} subject */
export function logsTab(subject) {
  const { parameters, signal } = subject;
  const isPod = subject.kind.id === "pods";
  let container = parameters.get("container") ?? (isPod ? defaultContainer(subject.object) : ALL);
  let previous = parameters.has("previous");
  const output = new Output();
  const [status, problems, chooser] = [h("span", { class: "muted" }), h("div", { class: "slot" }), h("div")];
  /** By the ID of a container's run. @type {Map<string, {stop: AbortController, isOpen: boolean, error?: string}>} */
  const readers = new Map();
  let left = 0;

  const pods = () => live?.list ?? [subject.object];
  /** The runs of containers that should be read. */
  const runs = () => pods().flatMap((pod) =>
    statusesOf(pod).filter(({ name }) => container === ALL || name === container).flatMap(({ name, containerID, lastState, state }) => {
      // While a container waits for its restart, the API returns the log of its last run in either case.
      const id = previous || state?.waiting ? lastState?.terminated?.containerID : containerID;
      return id ? [{ id, pod, name, isRunning: Boolean(state?.running) }] : [];
    }));

  const draw = throttle(100, () => {
    output.draw();
    const all = [...readers.values()];
    patch(status, `${output.count}${!previous && all.some(({ isOpen }) => isOpen) ? ", following" : ""}`);
    const none = live?.error ? messageOf(live.error) : !pods().length ? "No pod matches its selector." : previous ? "No container has a previous run." : "No container has started yet.";
    patch(
      problems,
      !all.length && !output.lines.length && live?.isSettled !== false && notice("idle", none),
      [...new Set(all.map(({ error }) => error))].map((error) => error && notice("bad", error)),
      left > 0 && notice("warn", `At most ${STREAMS_MAX} containers are followed; ${left} more are left out.`),
    );
  });

  let started = 0;
  /** @param {ReturnType<typeof runs>[0]} run @param {number} count of all runs */
  const read = async ({ id, pod, name }, count) => {
    const reader = { stop: new AbortController(), isOpen: true, error: "" };
    const source = [!isPod && shortName(pod.metadata.name, subject.object.metadata.name), container === ALL && containersOf(pod).length > 1 && name].filter(Boolean).join("/");
    const colour = started++ % COLOURS;
    const options = { container: name, previous, tailLines: Math.max(100, Math.floor(2000 / count)), isRunning: () => runs().some((run) => run.id === id && run.isRunning) };
    readers.set(id, reader);
    await followLog(pod, options, AbortSignal.any([signal, reader.stop.signal]), (lines, error = "") => {
      reader.error = error;
      output.add(lines.map((line) => ({ ...line, source, colour })));
      draw();
    });
    reader.isOpen = false;
    draw();
  };

  const update = () => {
    const wanted = runs();
    // The log of a run that has ended is read to its end first.
    for (const [id, { isOpen }] of readers) if (!isOpen && !wanted.some((run) => run.id === id)) readers.delete(id);
    const room = STREAMS_MAX - [...readers.values()].filter(({ isOpen }) => isOpen).length;
    const missing = wanted.filter(({ id }) => !readers.has(id));
    missing.slice(0, room).forEach((run) => read(run, wanted.length));
    left = Math.max(0, missing.length - room);
    const names = new Set([...pods().flatMap(containersOf), ...entries(subject.object.spec.template?.spec.containers)].map(({ name }) => String(name)));
    const choices = [...names].map((name) => /** @type {[string, string]} */ ([name, name]));
    patch(chooser, names.size > 1 && select("Container", [[ALL, "All"], ...choices], container, (name) => restart(name, previous)));
    draw();
  };

  /** @param {string} name @param {boolean} isPrevious */
  const restart = (name, isPrevious) => {
    [container, previous] = [name, isPrevious];
    remember({ container, previous: previous ? "1" : "" });
    for (const { stop } of readers.values()) stop.abort();
    readers.clear();
    output.reset(false);
    update();
  };

  const selection = !isPod && podsOf(subject.object);
  const live = selection ? new Live(builtIn("pods"), selection, signal, throttle(300, update)) : undefined;
  subject.observe(update);
  const toolbar = toolbarOf(output, subject.object.metadata.name, draw, status, chooser, checkbox("Previous run", previous, (checked) => restart(container, checked)));
  return h("div", { class: "fill" }, toolbar, problems, output.element);
}
