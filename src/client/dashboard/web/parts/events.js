// Events, newest first.

import { h } from "../lib/dom.js";
import { ago, link, state, table } from "./states.js";

/** @param {Item} event @returns {string} */
const timeOf = (event) => event.series?.lastObservedTime ?? event.lastTimestamp ?? event.eventTime ?? event.metadata.creationTimestamp;

/** @param {Item[]} events */
export const newestFirst = (events) => events.toSorted((a, b) => Date.parse(timeOf(b)) - Date.parse(timeOf(a)) || b.metadata.name.localeCompare(a.metadata.name));

/** @param {Item[]} events @param {boolean} withObject */
export function eventTable(events, withObject) {
  const row = (/** @type {Item} */ event) => {
    const { involvedObject: object = {}, type, reason, message } = event;
    const count = event.series?.count ?? event.count;
    return [
      state(type === "Warning" ? "warn" : "idle", reason ?? type),
      ...(withObject ? [[h("span", { class: "muted" }, object.kind, " "), link(object, object.namespace)]] : []),
      h("span", { class: "message" }, message),
      h("span", { class: "nowrap" }, ago(timeOf(event)), count > 1 && h("span", { class: "muted" }, ` ×${count}`)),
    ];
  };
  return table(["Reason", ...(withObject ? ["Object"] : []), "Message", "Last seen"], events.map(row));
}
