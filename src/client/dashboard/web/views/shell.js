// A shell in a container of a pod.

import { openSocket, query } from "../lib/api.js";
import { h, patch } from "../lib/dom.js";
import { containersOf, defaultContainer, statusOf } from "../lib/health.js";
import { navigate, withParameters } from "../lib/router.js";
import { empty, notice, select, withCode } from "../parts/states.js";
import { Terminal } from "../parts/terminal.js";

/** The keys that phones lack. */
const TOUCH_KEYS = { Tab: "\t", Esc: "\x1b", "Ctrl-C": "\x03", "Ctrl-D": "\x04", Up: "\x1b[A", Down: "\x1b[B" };

/** @param {Subject} subject @param {string} container @param {HTMLElement} status @param {() => void} restart */
function session({ object: { metadata }, signal }, container, status, restart) {
  const socket = openSocket(`shell${query({ namespace: metadata.namespace, pod: metadata.name, container })}`);
  const terminal = new Terminal((input) => socket.readyState === WebSocket.OPEN && socket.send(JSON.stringify(input)));
  let outcome = "The connection was lost.";
  socket.onopen = () => {
    terminal.sendSize();
    terminal.focus();
  };
  socket.onmessage = ({ data }) => {
    const message = JSON.parse(data);
    if (message.end === undefined) terminal.draw(message);
    else outcome = message.end;
  };
  socket.onclose = () => {
    const lacksShell = /not found|no such file/i.test(outcome) && /\bsh\b/.test(outcome);
    const hint = `This image has no shell. Attach a container that has one: \`kubectl debug -it -n ${metadata.namespace} ${metadata.name} --image=busybox --target=${container}\``;
    const again = h("div", { class: "toolbar" }, h("button", { onclick: restart }, "Start a new shell"));
    patch(status, notice(outcome ? "warn" : "idle", h("p", { class: "message" }, outcome || "The shell has ended."), lacksShell ? h("p", {}, withCode(hint)) : again));
    // The notice has taken the room of the last lines.
    terminal.element.scrollTop = terminal.element.scrollHeight;
  };
  signal.addEventListener("abort", () => socket.close());
  const press = (/** @type {string} */ sequence) => {
    terminal.type(sequence);
    terminal.focus();
  };
  return [terminal.element, h("div", { class: "toolbar touch" }, Object.entries(TOUCH_KEYS).map(([name, sequence]) => h("button", { onclick: () => press(sequence) }, name)))];
}

/** @param {Subject} subject */
export function shellTab(subject) {
  const container = subject.parameters.get("container") ?? defaultContainer(subject.object);
  const [status, content] = [h("div", { class: "slot", role: "status" }), h("div", { class: "fill" })];
  let hasStarted = false;
  const start = () => {
    hasStarted = Boolean(statusOf(subject.object, container)?.state?.running);
    patch(status);
    content.replaceChildren(...(hasStarted ? session(subject, container, status, start) : [empty(`The container ${container} is not running.`, "The shell opens when it starts.")]));
  };
  subject.observe(() => hasStarted || start());
  const names = containersOf(subject.object).map(({ name }) => /** @type {[string, string]} */ ([name, name]));
  const chooser = names.length > 1 && select("Container", names, container, (name) => navigate(withParameters({ container: name })));
  return h("div", { class: "fill" }, h("div", { class: "toolbar" }, chooser, h("span", { class: "muted" }, "Shift+Tab leaves the terminal. The shell ends when you leave this view.")), status, content);
}
