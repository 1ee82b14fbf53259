// The applications of a namespace as pictures, and the tab of an object's page that shows its own.

import { Calls } from "../lib/calls.js";
import { idOf, referenceTo } from "../lib/diagnosis.js";
import { h, patch } from "../lib/dom.js";
import { Recent } from "../lib/history.js";
import { remember } from "../lib/router.js";
import { failedNotice, findingList, uncheckedNotice } from "../parts/findings.js";
import { callList, followApplications, gapNotices, Picture } from "../parts/picture.js";
import { card, empty, failure, loading, matcher, page, searchBox, state } from "../parts/states.js";

/** @typedef {import("../lib/graph.js").Application} Application */

const PICTURES_MAX = 20;
const GAUGED = ["Service", "PersistentVolumeClaim"];

/** What the nodes have seen applications do. @param {string} namespace @param {AbortSignal} signal @param {() => void} changed */
const observe = (namespace, signal, changed) => ({ recent: new Recent({ namespace }, GAUGED, signal, changed), calls: new Calls(namespace, signal, changed) });

/**
 * @param {Application} application @param {Application[]} all @param {Picture} picture @param {ReturnType<typeof observe>} observed
 * @param {string} [current] the UID of the object to highlight
 */
function applicationCard(application, all, picture, { recent, calls }, current) {
  const { name, namespace, verdict, basis } = application;
  picture.update(application, recent, current);
  const title = [h("span", {}, name, " ", h("span", { class: "muted" }, namespace)), state(verdict.tone, verdict.text)];
  return card(title, picture.element, basis && h("p", { class: "muted" }, basis), callList(calls.of(application), application, all, recent));
}

/** @param {Visit} visit */
export function applicationsView(visit) {
  const content = h("div", { class: "stack" }, loading("applications"));
  /** @type {Picture[]} */
  const pictures = [];
  let draw = () => {};
  const observed = observe(visit.namespace, visit.signal, () => draw());
  const search = searchBox("Search", visit.parameters.get("q") ?? "", (q) => {
    remember({ q });
    draw();
  });
  followApplications(visit, (found, gaps, { report, error }, objects) => {
    observed.calls.update(objects);
    // A Service that leads nowhere, such as `kubernetes`, is no application.
    const all = found.filter(({ vertices }) => vertices.length > 1 || vertices[0].column !== "service");
    const { findings = [], unchecked = [] } = report ?? {};
    draw = () => {
      const matches = matcher(search.value);
      const shown = all.filter(({ namespace, vertices }) => matches([namespace, ...vertices.map(({ name, object }) => object?.metadata.name ?? name)].join(" ").toLowerCase()));
      const drawn = shown.slice(0, PICTURES_MAX);
      const cards = drawn.map((application, index) => applicationCard(application, all, (pictures[index] ??= new Picture()), observed));
      const listed = new Set(drawn.flatMap((application) => application.findings));
      const others = findings.filter((finding) => !listed.has(finding) && matches(finding.what.toLowerCase()));
      // Cards are in the order of their first findings, so the view begins with the report's first.
      const earlier = new Set(findings.slice(0, findings.indexOf(others[0])));
      if (others.length) cards.splice(drawn.filter((application) => earlier.has(application.findings[0])).length, 0, card(drawn.length ? "Other findings" : "Findings", findingList(others)));
      const refused = gaps.find(({ kind, live }) => kind.id === "pods" && live.error)?.live.error;
      const none = all.length ? empty(`No application matches “${search.value}”.`) : empty(`Nothing runs${visit.namespace && ` in ${visit.namespace}`} yet.`, "A workload appears here with its Services, routes and volumes.");
      const more = shown.length > PICTURES_MAX && empty(`${shown.length - PICTURES_MAX} more applications`, "Search for one, or choose a namespace.");
      const notices = h("div", { class: "slot" }, !(refused && !all.length) && [gapNotices(gaps), failedNotice(error), uncheckedNotice(unchecked)]);
      patch(content, notices, cards, !shown.length && (refused && !all.length ? failure(refused) : !others.length && none), more);
    };
    draw();
  });
  return page("Applications", h("div", { class: "toolbar end" }, search), content);
}

/** @param {Subject} subject */
export function applicationTab({ object, parameters, signal }) {
  const { metadata } = object;
  const content = h("div", { class: "stack" }, loading("the application"));
  const picture = new Picture();
  const namespace = metadata.namespace ?? "";
  let draw = () => {};
  const observed = observe(namespace, signal, () => draw());
  followApplications({ namespace, parameters, signal }, (all, gaps, { error }, objects) => {
    observed.calls.update(objects);
    const application = all.find(({ members }) => members.has(idOf(referenceTo(object))));
    draw = () => {
      const notices = h("div", { class: "slot" }, gapNotices(gaps), failedNotice(error), uncheckedNotice(application?.unchecked ?? []));
      patch(content, notices, application ? applicationCard(application, all, picture, observed, metadata.uid) : empty("No application uses this object."));
    };
    draw();
  });
  return content;
}
