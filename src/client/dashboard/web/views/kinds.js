// Every kind that the user may list, by API group.

import { listable } from "../lib/access.js";
import { h, patch } from "../lib/dom.js";
import { allKinds, loadKinds, wordsOf } from "../lib/kinds.js";
import { inNamespace, navigate } from "../lib/router.js";
import { card, empty, loading, matcher, page, searchBox } from "../parts/states.js";

/** @param {Visit} visit */
export function kindsView({ namespace }) {
  const content = h("div", { class: "groups" }, loading("kinds"));
  /** @type {Kind[]} */
  let kinds = [];
  const target = (/** @type {Kind} */ { id }) => inNamespace(`/r/${id}`, namespace);
  const matching = () => {
    const matches = matcher(search.value);
    return kinds.filter(({ id, kind, shortNames }) => matches([id, kind, ...shortNames].join(" ").toLowerCase()));
  };
  const draw = () => {
    const groups = [...Map.groupBy(matching(), ({ group }) => group)].sort(([a], [b]) => a.localeCompare(b));
    const entry = (/** @type {Kind} */ kind) => h("li", {}, h("a", { href: target(kind) }, kind.title), " ", h("span", { class: "muted" }, kind.shortNames.join(", ")));
    const none = kinds.length ? empty(`No kind matches “${search.value}”.`) : empty("You may not list any kind here.", "Enter a namespace in which you have rights.");
    patch(content, groups.length ? groups.map(([group, members]) => card(group || "core", h("ul", {}, members.map(entry)))) : none);
  };
  const search = searchBox("Find a kind", "", draw);
  search.dataset.focus = "";
  // The kinds of the last discovery are still of use while the cluster is unreachable.
  const loaded = loadKinds().catch(() => {}).then(async () => {
    kinds = await listable(allKinds(), namespace);
    draw();
  });
  search.addEventListener("keydown", async ({ key }) => {
    if (key !== "Enter") return;
    await loaded;
    const word = search.value.trim().toLowerCase();
    const first = matching().find((kind) => wordsOf(kind).includes(word)) ?? matching()[0];
    if (first) navigate(target(first));
  });
  return page("All kinds", h("div", { class: "toolbar end" }, search), content);
}
