// What surrounds every view: navigation, the choice of a namespace, and the state of the connection.

import { can, canWrite, home, listable } from "../lib/access.js";
import { onConnection, own } from "../lib/api.js";
import { h, patch, throttle } from "../lib/dom.js";
import { builtIn, findKind } from "../lib/kinds.js";
import { Live } from "../lib/live.js";
import { ALL, inNamespace, navigate, withParameters } from "../lib/router.js";
import { toasts } from "../parts/dialog.js";
import { openSearch } from "../parts/search.js";
import { notice, select, withCode } from "../parts/states.js";

/** The kinds that people open most; "All kinds" has the others. */
const SECTIONS = {
  Workloads: ["pods", "deployments.apps", "statefulsets.apps", "daemonsets.apps", "jobs.batch", "cronjobs.batch"],
  Network: ["services", "ingresses.networking.k8s.io", "httproutes.gateway.networking.k8s.io"],
  Data: ["configmaps", "secrets", "persistentvolumeclaims"],
  Cluster: ["nodes", "namespaces", "events"],
};

/** A context named `default` would read like the namespace. */
const clusterName = () => (home.context === "default" ? home.server.replace(/^https?:\/\//, "") : home.context);

const magnifier = () => h("svg", { viewBox: "0 0 16 16", "aria-hidden": "true" }, h("circle", { cx: 7, cy: 7, r: 4.75 }), h("path", { d: "M10.5 10.5 14 14" }));

/** @param {string} theme `light`, `dark`, or empty for that of the system */
function setTheme(theme) {
  localStorage.setItem("theme", theme);
  document.documentElement.style.colorScheme = theme;
}

/** An object's page belongs to one namespace, so another namespace leads to the list. Returns false if the user chose to stay. @param {string} namespace */
function chooseNamespace(namespace) {
  if (namespace) localStorage.setItem("namespace", namespace);
  const [, prefix, id, rest] = location.pathname.split("/");
  return navigate(prefix === "r" && rest ? inNamespace(`/r/${id}`, namespace) : withParameters({ ns: namespace || ALL }));
}

/** @param {string} namespace @param {string} path @param {string} text */
function entry(namespace, path, text) {
  const isCurrent = location.pathname === path || location.pathname.startsWith(`${path}/`);
  return h("li", {}, h("a", { href: inNamespace(path, namespace), "aria-current": isCurrent && "page" }, text));
}

/** @param {string} namespace */
async function menuOf(namespace) {
  const sections = Object.entries(SECTIONS).map(async ([title, ids]) => {
    const kinds = await listable(ids.flatMap((id) => findKind(id) ?? []), namespace);
    const text = (/** @type {Kind} */ { id, title }) => (id === "persistentvolumeclaims" ? "Volume claims" : title);
    return kinds.length > 0 && [h("p", {}, title), h("ul", { "aria-label": title }, kinds.map((kind) => entry(namespace, `/r/${kind.id}`, text(kind))))];
  });
  const first = [entry(namespace, "/", "Overview"), entry(namespace, "/applications", "Applications"), entry(namespace, "/kinds", "All kinds")];
  return [h("ul", {}, first), await Promise.all(sections)];
}

/** A list for those who may read the namespaces, else a text field. @param {Live | undefined} namespaces @param {string} current @param {(namespace: string) => void} choose */
function namespacePicker(namespaces, current, choose) {
  if (namespaces && !namespaces.error) {
    const names = [...new Set([current, ...namespaces.list.map(({ metadata }) => metadata.name)])].filter(Boolean).sort();
    return select("Namespace", [["", "All namespaces"], ...names.map((name) => /** @type {[string, string]} */ ([name, name]))], current, choose);
  }
  const input = h("input", { value: current, placeholder: "All namespaces", autocapitalize: "off", spellcheck: "false", onchange: (event) => choose(event.target.value.trim()) });
  return h("label", { class: "field" }, h("span", {}, "Namespace"), input);
}

export function frame() {
  let namespace = "";
  /** What the picker shows. A view that needs one namespace names it, also if all were chosen. */
  let picked = "";
  /** @type {Live | undefined} */
  let namespaces;
  const [menu, picker, tools, connection] = [h("div", { class: "menu" }), h("div"), h("div", { class: "tools" }), h("div", { class: "connection", role: "alert" })];
  const main = h("main", { id: "content", tabindex: -1 });
  const drawPicker = () => {
    patch(picker, namespacePicker(namespaces, picked, (chosen) => chooseNamespace(chosen) || drawPicker()));
    // Attributes no longer set the value of a control that the user has changed.
    const control = picker.querySelector("select") ?? picker.querySelector("input");
    if (control) control.value = picked;
  };
  can("list", builtIn("namespaces"), "").then((isAllowed) => {
    if (isAllowed) namespaces = new Live(builtIn("namespaces"), { table: true }, new AbortController().signal, throttle(500, drawPicker));
    drawPicker();
  });

  const theme = localStorage.getItem("theme") ?? "";
  setTheme(theme);
  const signOut = () => own("session", { method: "DELETE" }).then(() => location.assign("/"));
  const [user, cluster, signIn] = [h("span", { class: "user" }), h("div"), h("div", { class: "connection" })];
  const drawIdentity = () => {
    user.title = home.user;
    patch(user, home.user);
    patch(cluster, h("strong", {}, "Coracle"), h("span", { title: home.server }, clusterName()));
  };
  drawIdentity();
  const account = h(
    "div",
    { class: "account" },
    user,
    select("Theme", [["", "System"], ["light", "Light"], ["dark", "Dark"]], theme, setTheme),
    h("button", { onclick: signOut }, "Sign out"),
  );
  const brand = h("div", { class: "brand" }, h("img", { src: "/assets/icon.svg", alt: "", width: 30, height: 30 }), cluster);
  const navigation = h("nav", { id: "navigation", "aria-label": "Main" }, brand, menu, account);
  /** @param {boolean} isOpen */
  const openMenu = (isOpen) => {
    navigation.classList.toggle("open", isOpen);
    toggle.setAttribute("aria-expanded", String(isOpen));
  };
  const toggle = h("button", { class: "toggle", "aria-controls": "navigation", onclick: () => openMenu(!navigation.classList.contains("open")) }, "Menu");
  const skip = h("button", { class: "skip", onclick: () => main.focus() }, "Skip to content");

  onConnection((error) => patch(connection, error && notice("bad", h("strong", {}, "Disconnected. "), withCode(error.message), " The page shows the last known state and reconnects by itself.")));
  addEventListener("keydown", (event) => {
    if (event.key === "Escape") openMenu(false);
    if (event.key !== "k" || !(event.ctrlKey || event.metaKey) || event.defaultPrevented || document.querySelector("dialog")) return;
    event.preventDefault();
    openSearch(namespace);
  });

  return {
    element: h("div", { class: "frame" }, h("header", { class: "top" }, skip, toggle, picker, tools), navigation, h("div", { class: "content" }, connection, signIn, main), toasts),
    /** Shows who is signed in, or the form of an ended session. @param {HTMLElement[]} form */
    showSession(...form) {
      signIn.replaceChildren(...form);
      drawIdentity();
    },
    /** @param {HTMLElement} view @param {string} chosen */
    async show(view, chosen) {
      const isFirst = !main.firstChild;
      const keepsFocus = picker.contains(document.activeElement);
      namespace = chosen;
      picked = view.dataset.namespace ?? chosen;
      document.querySelector("dialog")?.close();
      main.replaceChildren(view);
      main.scrollTop = 0;
      document.title = `${view.querySelector("h1")?.textContent} · ${clusterName()} · Coracle`;
      const start = view.querySelector("[data-focus]") ?? (isFirst ? null : view.querySelector("h1"));
      if (start instanceof HTMLElement && !keepsFocus) start.focus();
      openMenu(false);
      drawPicker();
      const [entries, isWriter] = await Promise.all([menuOf(chosen), canWrite(chosen)]);
      if (main.firstChild !== view) return;
      patch(menu, entries);
      const find = h("button", { class: "find", "aria-keyshortcuts": "Control+K", onclick: () => openSearch(namespace) }, magnifier(), h("span", {}, "Find by name"), h("kbd", { "aria-hidden": "true" }, "Ctrl K"));
      patch(tools, find, isWriter && h("a", { class: "button", href: inNamespace("/apply", chosen) }, "Apply YAML"));
    },
  };
}
