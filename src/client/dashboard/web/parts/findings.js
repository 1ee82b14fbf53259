// Findings with their remedies and links to their objects, and what was not checked.

import { can } from "../lib/access.js";
import { messageOf, request } from "../lib/api.js";
import { subjectsOf, worstTone } from "../lib/diagnosis.js";
import { h } from "../lib/dom.js";
import { plural } from "../lib/format.js";
import { exitedContainer } from "../lib/health.js";
import { apiPath, builtIn, kindOf, pageOf } from "../lib/kinds.js";
import { link, notice, withCode } from "./states.js";

/** Findings of one list that are shown at once, and that are shown on request. */
const OPEN_MAX = 8;
const FINDINGS_MAX = 200;
const AFFECTED_MAX = 4;

/** As `coracle status` names an object. @param {Reference} reference */
const nameOf = ({ kind, namespace, name }) => `${kind.toLowerCase()} ${namespace ? `${namespace}/` : ""}${name}`;

/** @param {Finding} finding */
function cause({ object, what }) {
  if (!object) return withCode(what);
  const name = nameOf(object);
  const subject = h("strong", {}, link(object, object.namespace, name));
  return what.startsWith(name) ? [subject, withCode(what.slice(name.length))] : [subject, ": ", withCode(what)];
}

/** @param {Finding} finding */
function remedyOf({ remedy, command }) {
  return command && remedy.endsWith(command) ? [withCode(remedy.slice(0, -command.length)), h("code", { class: "command" }, command)] : withCode(remedy);
}

/** @param {string} term @param {Child} content */
const line = (term, content) => [h("dt", {}, term), h("dd", {}, content)];

/** @param {Finding} finding @param {Child} [buttons] */
function item(finding, buttons) {
  const { code, severity, object, related, remedy, affected = [] } = finding;
  const linkTo = (/** @type {Reference} */ one) => link(one, one.namespace, nameOf(one.namespace === object?.namespace ? { ...one, namespace: "" } : one));
  const more = affected.length > AFFECTED_MAX && ` and ${(affected.length - AFFECTED_MAX).toLocaleString("en")} more`;
  const data = { "data-code": code ?? "unclassified", "data-severity": severity, "data-object": object && `${object.kind}/${object.namespace ?? ""}/${object.name}` };
  return h(
    "li",
    { class: `finding ${worstTone([finding]) ?? "idle"}`, ...data },
    h("p", { class: "message" }, severity === "advice" && h("span", { class: "chip" }, "Advice"), cause(finding)),
    h(
      "dl",
      {},
      remedy && line("Remedy", remedyOf(finding)),
      related && line("Related", linkTo(related)),
      affected.length > 0 && line("Affects", [affected.slice(0, AFFECTED_MAX).map((one, index) => [index > 0 && ", ", linkTo(one)]), more]),
    ),
    buttons,
  );
}

/** In the order of the report. @param {Finding[]} findings @param {Child[]} buttons for the first ones */
export function findingList(findings, buttons = []) {
  const list = (/** @type {number} */ start, /** @type {number} */ end) => h("ul", { class: "findings" }, findings.slice(start, end).map((one, index) => item(one, buttons[start + index])));
  const omitted = findings.length > FINDINGS_MAX && h("p", { class: "muted" }, `${findings.length - FINDINGS_MAX} more are not shown. A single namespace may have fewer.`);
  const rest = findings.length > OPEN_MAX && h("details", {}, h("summary", {}, plural(findings.length - OPEN_MAX, "more finding")), list(OPEN_MAX, FINDINGS_MAX), omitted);
  return findings.length > 0 && [list(0, OPEN_MAX), rest];
}

/** @param {Unchecked[]} unchecked */
export function uncheckedNotice(unchecked) {
  const subjects = (/** @type {Unchecked[]} */ some) => [...new Set(some.map(({ subject }) => subject))].join(", ");
  const reasons = [...Map.groupBy(unchecked, ({ reason }) => reason)].map(([reason, some]) => h("li", {}, h("strong", {}, subjects(some)), ": ", withCode(reason)));
  return unchecked.length > 0 && h("details", { class: "notice idle unchecked" }, h("summary", {}, `Not checked: ${subjects(unchecked)}`), h("ul", {}, reasons));
}

/** @param {unknown} error of a diagnosis */
export const failedNotice = (error) => Boolean(error) && notice("idle", "Not checked, because the diagnosis failed: ", withCode(messageOf(error)));

/** The log of a container that has exited, in the first pod of a finding. @param {Finding} finding @param {AbortSignal} signal */
async function logButton(finding, signal) {
  const pods = builtIn("pods");
  const pod = subjectsOf(finding).find((one) => kindOf(one) === pods);
  if (!pod || !(await can("get", pods, pod.namespace, pod.name, "log"))) return null;
  const container = await request(apiPath(pods, pod.namespace, pod.name), { signal }).then(exitedContainer, () => undefined);
  return container && h("a", { class: "button", href: pageOf(pods, pod, { tab: "logs", container }) }, "Show the log");
}

/** @param {Finding} finding */
async function editButton({ object }) {
  const kind = object && kindOf(object);
  // No edit repairs a machine, and the containers of a Job cannot be changed.
  if (!kind || ["nodes", "jobs.batch"].includes(kind.id) || !(await can("patch", kind, object.namespace, object.name))) return null;
  return h("a", { class: "button", href: pageOf(kind, object, { tab: "edit" }) }, `Edit ${object.kind} ${object.name}`);
}

/** Links to where the first findings can be examined and corrected. @param {Finding[]} findings @param {AbortSignal} signal */
export function buttonsOf(findings, signal) {
  return Promise.all(findings.slice(0, OPEN_MAX).map(async (finding) => {
    const buttons = await Promise.all([logButton(finding, signal), editButton(finding)]);
    return buttons.some(Boolean) && h("div", { class: "toolbar" }, buttons);
  }));
}
