// The applications of a namespace as pictures, and the tab of an object's page that shows its own.

import { h, patch } from "../lib/dom.js";
import { remember } from "../lib/router.js";
import { followApplications, gapNotices, Picture } from "../parts/picture.js";
import { card, empty, failure, loading, matcher, page, searchBox, state } from "../parts/states.js";

/** @typedef {import("../lib/graph.js").Application} Application */

const PICTURES_MAX = 20;
/** @type {Record<Tone, string>} */
const VERDICTS = { bad: "Broken", warn: "Degraded", good: "Healthy", idle: "Idle" };

/** @param {Visit} visit */
export function applicationsView(visit) {
  const content = h("div", { class: "stack" }, loading("applications"));
  /** @type {Picture[]} */
  const pictures = [];
  let draw = () => {};
  const search = searchBox("Search", visit.parameters.get("q") ?? "", (q) => {
    remember({ q });
    draw();
  });
  followApplications(visit, (found, gaps) => {
    // A Service without a selector, such as `kubernetes`, leads nowhere that could be drawn.
    const all = found.filter(({ vertices }) => vertices.length > 1 || vertices[0].column !== "service");
    draw = () => {
      const matches = matcher(search.value);
      const shown = all.filter(({ namespace, vertices }) => matches([namespace, ...vertices.map(({ name, object }) => object?.metadata.name ?? name)].join(" ").toLowerCase()));
      const cards = shown.slice(0, PICTURES_MAX).map((application, index) => {
        (pictures[index] ??= new Picture()).update(application);
        return card([h("span", {}, application.name, " ", h("span", { class: "muted" }, application.namespace)), state(application.tone, VERDICTS[application.tone])], pictures[index].element);
      });
      const refused = gaps.find(({ kind, live }) => kind.id === "pods" && live.error)?.live.error;
      const none = all.length ? empty(`No application matches “${search.value}”.`) : empty(`Nothing runs${visit.namespace && ` in ${visit.namespace}`} yet.`, "A workload appears here with its Services, routes and volumes.");
      const more = shown.length > PICTURES_MAX && empty(`${shown.length - PICTURES_MAX} more applications`, "Search for one, or choose a namespace.");
      patch(content, refused && !all.length ? failure(refused) : [gapNotices(gaps), cards.length ? cards : none, more]);
    };
    draw();
  });
  return page("Applications", h("div", { class: "toolbar end" }, search), content);
}

/** @param {Subject} subject */
export function applicationTab({ object: { metadata }, parameters, signal }) {
  const content = h("div", { class: "stack" }, loading("the application"));
  const picture = new Picture();
  followApplications({ namespace: metadata.namespace ?? "", parameters, signal }, (all, gaps) => {
    const application = all.find(({ members }) => members.has(metadata.uid));
    if (application) picture.update(application, metadata.uid);
    patch(content, gapNotices(gaps), application ? h("div", { class: "card" }, picture.element) : empty("No application uses this object."));
  });
  return content;
}
