// The dialog of Ctrl+K: finds kinds, and objects of any kind by name.

import { can } from "../lib/access.js";
import { h, patch, throttle } from "../lib/dom.js";
import { plural } from "../lib/format.js";
import { builtIn, pageOf } from "../lib/kinds.js";
import { inNamespace, navigate } from "../lib/router.js";
import { NameIndex, RANK } from "../lib/search.js";
import { checkbox } from "./states.js";

const SHOWN_MAX = 50;

/** @typedef {import("../lib/search.js").Match} Match */

/** A custom kind may have the name of another one. @param {Kind} kind */
const groupOf = ({ group }) => (group.includes(".") && !group.endsWith(".k8s.io") ? group : "");

/** @param {NameIndex} index @param {string} namespace @param {number} count of matches */
function coverage({ size, isComplete, omitted }, namespace, count) {
  const found = count > SHOWN_MAX ? `The first ${SHOWN_MAX} of ${count.toLocaleString("en")} matches. ` : count || !isComplete ? "" : "Nothing matches. ";
  const titles = (/** @type {Kind[]} */ kinds) => kinds.map(({ title }) => title).join(", ");
  const gaps = [
    "Events",
    omitted.forbidden.length > 0 && `${plural(omitted.forbidden.length, "kind")} that you may not list`,
    omitted.truncated.length > 0 && `some ${titles(omitted.truncated)}, which are too many`,
    omitted.failed.length > 0 && `${omitted.failed.length > 5 ? plural(omitted.failed.length, "kind") : titles(omitted.failed)}, which could not be read`,
    namespace && `namespaces other than ${namespace}`,
  ];
  return found + (isComplete ? `Searched ${plural(size, "name")}. Left out: ${gaps.filter(Boolean).join("; ")}.` : "Searching…");
}

/** @param {string} chosen the namespace of the page; empty for all */
export function openSearch(chosen) {
  let namespace = chosen;
  let reading = new AbortController();
  /** @type {Match[]} */
  let shown = [];
  /** The address of the option that the user has moved to, which stays chosen while more results arrive. */
  let moved = "";
  const target = (/** @type {Match} */ { kind, name, namespace: home }) => (name ? pageOf(kind, { name, namespace: home }) : inNamespace(`/r/${kind.id}`, namespace));
  const position = () => Math.max(0, shown.map(target).indexOf(moved));

  const draw = () => {
    const hasText = Boolean(input.value.trim());
    if (hasText) index.load();
    const matches = index.find(input.value);
    shown = matches.slice(0, SHOWN_MAX);
    const active = position();
    patch(list, shown.map((match, place) => {
      const attributes = { role: "option", id: `match-${place}`, href: target(match), "data-key": target(match), tabindex: -1, "aria-selected": String(place === active) };
      const detail = [match.name ? match.kind.kind : "List", groupOf(match.kind) && ` of ${groupOf(match.kind)}`, match.namespace && ` in ${match.namespace}`];
      return h("a", attributes, h("span", {}, match.name ?? match.kind.title), " ", h("span", { class: "muted" }, detail));
    }));
    list.hidden = !shown.length;
    input.setAttribute("aria-expanded", String(shown.length > 0));
    input.setAttribute("aria-activedescendant", shown.length ? `match-${active}` : "");
    patch(status, hasText ? coverage(index, namespace, matches.length) : "Add a kind or a namespace to narrow a name down, as in “svc web”.");
  };
  const redraw = throttle(150, () => dialog.open && draw());
  let index = new NameIndex(namespace, reading.signal, redraw);

  const openActive = async () => {
    const text = input.value;
    await index.discovered;
    draw();
    // A better match may be in a list that is still being read.
    if (!moved && (shown[0]?.rank ?? Infinity) > RANK.startOfKind) await index.load().then(draw);
    if (dialog.open && input.value === text && shown.length) navigate(target(shown[position()]));
  };
  /** @param {KeyboardEvent} event */
  const onkeydown = (event) => {
    if (event.key === "Enter" && !event.isComposing) return openActive();
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step || !shown.length) return;
    event.preventDefault();
    moved = target(shown[(position() + step + shown.length) % shown.length]);
    draw();
    list.children[position()].scrollIntoView({ block: "nearest" });
  };
  const oninput = () => {
    moved = "";
    list.scrollTop = 0;
    draw();
  };
  /** @param {boolean} isEverywhere */
  const widen = (isEverywhere) => {
    reading.abort();
    reading = new AbortController();
    namespace = isEverywhere ? "" : chosen;
    index = new NameIndex(namespace, reading.signal, redraw);
    input.focus();
    oninput();
  };
  const onclose = () => {
    reading.abort();
    dialog.remove();
  };

  const label = "Find a kind or an object";
  const typing = { autocomplete: "off", autocapitalize: "off", spellcheck: "false", oninput, onkeydown };
  /** @type {HTMLInputElement} */
  const input = h("input", { role: "combobox", "aria-label": label, placeholder: label, "aria-controls": "matches", "aria-autocomplete": "list", ...typing });
  const [list, status, scope] = [h("div", { id: "matches", role: "listbox", "aria-label": "Matches" }), h("p", { class: "muted", role: "status" }), h("div", { class: "slot" })];
  if (chosen) can("list", builtIn("pods"), "").then((seesAll) => patch(scope, seesAll && checkbox("All namespaces", false, widen)));
  const close = h("button", { onclick: () => dialog.close() }, "Close");
  /** Its content fills it, so only the backdrop is the dialog itself. @type {HTMLDialogElement} */
  const dialog = h(
    "dialog",
    { class: "search", "aria-label": "Search", onclose, onclick: (event) => void (event.target === dialog && dialog.close()) },
    h("header", {}, input, close),
    list,
    h("footer", {}, status, scope),
  );
  document.body.append(dialog);
  dialog.showModal();
  draw();
}
