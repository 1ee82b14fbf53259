// The objects of one kind, with the columns of `kubectl get` and `kubectl top`.

import { h, patch, repeat, throttle } from "../lib/dom.js";
import { recentGauges } from "../lib/history.js";
import { rowMatcher } from "../lib/labels.js";
import { Live } from "../lib/live.js";
import { Usage } from "../lib/metrics.js";
import { inNamespace, remember } from "../lib/router.js";
import { Selection } from "../lib/selection.js";
import { confirmOperation, operationsOf, selectionBar } from "../parts/bulk.js";
import { Grid } from "../parts/grid.js";
import { checkbox, empty, notice, page, searchBox, substitute } from "../parts/states.js";

/** @param {Kind} kind @param {Visit} visit */
export function listView(kind, { parameters, namespace, signal }) {
  const settings = { q: parameters.get("q") ?? "", sort: parameters.get("sort") ?? "", wide: parameters.get("wide") ?? "" };
  const [count, message, bar] = [h("p", { class: "muted" }), h("div"), h("div")];
  const scope = kind.namespaced && namespace;
  /** @type {import("../parts/bulk.js").Operation[]} */
  let operations = [];
  const matches = (/** @type {Item} */ row) => rowMatcher(settings.q)(grid.searchText(row), row.metadata.labels);
  const start = (/** @type {typeof operations[0]} */ operation) => confirmOperation(operation, kind, selection.within(live.items), selection, matches);
  const drawBar = () => {
    const { length } = selection.within(live.items);
    const clear = () => {
      selection.clear();
      search.focus();
    };
    patch(bar, length > 0 && selectionBar(operations, length, length - grid.rows.filter((row) => selection.has(row)).length, start, clear));
  };
  const selection = new Selection(() => {
    drawBar();
    grid.drawSelection();
  });
  const draw = () => {
    grid.update(live, gauges, settings.q, settings.sort, Boolean(settings.wide));
    drawBar();
    const [shown, total] = [grid.rows.length, live.items.size];
    grid.element.hidden = shown === 0;
    patch(count, total > 0 && `${shown < total ? `${shown.toLocaleString("en")} of ` : ""}${total.toLocaleString("en")}${live.isLoaded ? "" : " so far"}`);
    const none = empty(`There are no ${kind.title}${scope ? ` in ${scope}` : ""}.`, scope && h("a", { href: inNamespace(location.pathname, "") }, "Show all namespaces"));
    patch(
      message,
      substitute(live, kind.title, none) ?? (shown === 0 && empty(`No ${kind.kind} matches “${settings.q}”.`, "The search covers all columns, and takes label selectors such as app=web.")),
      live.isTruncated && notice("warn", `Only the first ${total.toLocaleString("en")} are loaded. A single namespace may have fewer.`),
    );
  };
  const record = throttle(300, () => signal.aborted || remember(settings));
  /** @param {Partial<typeof settings>} change */
  const set = (change) => {
    Object.assign(settings, change);
    grid.element.scrollTop = 0;
    record();
    draw();
  };
  const grid = new Grid(kind, kind.namespaced && !namespace, (sort) => set({ sort }));
  const redraw = throttle(200, draw);
  const live = new Live(kind, { namespace, table: true }, signal, redraw);
  const gauges = [new Usage(kind, namespace, signal, redraw), ...recentGauges(kind, namespace, signal, redraw)];
  operationsOf(kind, namespace).then((allowed) => {
    operations = allowed;
    if (allowed.length) grid.selection = selection;
    draw();
  });
  grid.element.addEventListener("keydown", (event) => {
    const operation = operations.find(({ key }) => key === event.key);
    if (!operation || event.ctrlKey || event.metaKey || event.altKey) return;
    event.preventDefault();
    start(operation);
  });
  const search = searchBox("Search", settings.q, (q) => set({ q }));
  search.addEventListener("keydown", (event) => {
    if (event.key !== "ArrowDown" && event.key !== "Enter") return;
    event.preventDefault();
    grid.focus(0);
  });
  draw();
  repeat(1000, signal, () => grid.draw());
  const wide = checkbox("More columns", Boolean(settings.wide), (isWide) => set({ wide: isWide ? "1" : "" }));
  return page(kind.title, [count, h("div", { class: "toolbar end" }, wide, search)], message, grid.element, bar);
}
