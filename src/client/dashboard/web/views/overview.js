// The first page: what is wrong, what runs, and the state of the machines.

import { home, listable } from "../lib/access.js";
import { ApiError, codeOf, messageOf, request } from "../lib/api.js";
import { basisOf, bySubject, Diagnosis, idOf, isProblem, referenceTo, requestsFail, worstTone } from "../lib/diagnosis.js";
import { h, patch, repeat, throttle } from "../lib/dom.js";
import { bytes, duration, entries, plural } from "../lib/format.js";
import { severity, stateOf } from "../lib/health.js";
import { builtIn, kindOf, pageOf } from "../lib/kinds.js";
import { Live } from "../lib/live.js";
import { inNamespace } from "../lib/router.js";
import { eventTable, newestFirst } from "../parts/events.js";
import { failedNotice, findingList, uncheckedNotice } from "../parts/findings.js";
import { measureNodes, nodeTable } from "../parts/nodes.js";
import { ago, card, facts, loading, page, state, substitute, table, withCode } from "../parts/states.js";

/** A status probes the network and the disk, so it is requested sparingly. */
const STATUS_INTERVAL = 15_000;
const WORKLOADS = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];
const ROWS_MAX = 12;
const WARNINGS_MAX = 8;
const READ_MAX = 2000;

/** The worst first. @param {Item[]} objects @param {Finding[]} findings */
function ranked(objects, findings = []) {
  const index = bySubject(findings);
  const all = objects.map((object) => {
    const { tone = "idle", text = "" } = stateOf(object) ?? {};
    const found = worstTone(index.get(idOf(referenceTo(object))));
    return { object, text, tone: found ?? tone, hasProblem: Boolean(found) };
  });
  return all.sort((a, b) => severity(a.tone) - severity(b.tone) || a.object.metadata.name.localeCompare(b.object.metadata.name));
}

/** @param {string} text */
const muted = (text) => h("p", { class: "muted" }, withCode(text));

/** @param {FindingReport} report @param {string} healthy @returns {State} */
function headline({ findings, pending, unchecked }, healthy) {
  const [tone, problems] = [worstTone(findings), findings.filter(isProblem)];
  const count = problems.filter(({ code }) => code !== "more-findings").length;
  if (tone) return { tone, text: `${count < problems.length ? "More than " : ""}${plural(count, "problem")} ${count === 1 ? "needs" : "need"} attention` };
  if (requestsFail(findings)) return { tone: "warn", text: "No problem was confirmed, but requests fail" };
  if (pending.length) return { tone: "warn", text: `${plural(pending.length, "workload")} ${pending.length === 1 ? "is" : "are"} starting` };
  return unchecked.length ? { tone: "idle", text: "Partly checked, and no problem found" } : { tone: "good", text: healthy };
}

/** @param {FindingReport} report @param {string} healthy @param {Totals[] | undefined} traffic @param {Child} [note] */
function problemCard(report, healthy, traffic, note) {
  const { tone, text } = headline(report, healthy);
  const basis = tone === "good" && muted(basisOf(traffic));
  return h("section", { class: `card verdict ${tone}` }, h("h2", {}, state(tone, text)), basis, findingList(report.findings), uncheckedNotice(report.unchecked), note);
}

/** @param {Live[]} sources @param {string} namespace @param {FindingReport | undefined} report */
function workloadCard(sources, namespace, report) {
  const all = ranked(sources.flatMap((live) => live.list), report?.findings);
  const tiles = all.slice(0, ROWS_MAX).map(({ object, tone, text, hasProblem }) => {
    const kind = kindOf(object);
    const content = [h("span", { class: "label" }, namespace ? object.kind : `${object.kind} · ${object.metadata.namespace}`), h("span", { class: "name" }, object.metadata.name), state(tone, text)];
    return h("li", {}, h("a", { class: `box ${tone}${hasProblem ? " cause" : ""}`, href: kind && pageOf(kind, object.metadata) }, content));
  });
  const none = sources.every((live) => live.isSettled) ? muted(`No Deployment, StatefulSet or DaemonSet runs${namespace && ` in ${namespace}`}.`) : loading("workloads");
  const more = h("a", { href: inNamespace("/applications", namespace) }, all.length > ROWS_MAX ? `All ${all.length} as applications` : "As applications");
  return card(["Workloads", more], tiles.length ? h("ul", { class: "tiles" }, tiles) : none);
}

/** @param {Json} status */
function serverCard({ members }) {
  const row = (/** @type {Json} */ { name, leader, learner, lag, health }) => [
    name,
    leader ? h("strong", {}, "Leader") : learner ? "Learner" : "Follower",
    lag === undefined ? "–" : `${lag} ${lag === 1 ? "entry" : "entries"}`,
    state(health === "ready" ? "good" : "bad", health),
  ];
  return card("Servers", table(["Server", "Role", "Lag", "Health"], entries(members).map(row)));
}

/** @param {Json} status @param {Json} snapshots */
function backupCard({ offsite, name }, snapshots) {
  const [newest] = entries(snapshots).sort((a, b) => Date.parse(b.created) - Date.parse(a.created));
  const [copy] = entries(offsite).filter(({ lastGood }) => lastGood).sort((a, b) => a.ageSeconds - b.ageSeconds);
  const remote = copy ? state(copy.stale ? "bad" : "good", `${duration(copy.ageSeconds)} ago`) : entries(offsite).length ? state("warn", "No copy yet") : state("idle", "S3 is not configured");
  return card("Backups", facts([
    ["Snapshot", newest ? state("good", [ago(newest.created), `, ${bytes(newest.size)}`]) : [state("warn", "None yet"), " ", h("code", {}, "coracle snapshot save")]],
    ["Kept", newest && `${plural(snapshots.length, "snapshot")} on ${name}`],
    ["Off-site", remote],
  ]));
}

/** @param {Json} status */
function certificateCard({ certificates }) {
  const expiry = (/** @type {Json} */ { seconds_left: left, state: validity }) =>
    left <= 0 ? state("bad", "expired") : state(validity === "ok" ? "good" : "warn", `${duration(left)} left`);
  const brief = (/** @type {string} */ name) => name.replace(/ in \/.*\//, " in ");
  const soonest = entries(certificates).sort((a, b) => a.seconds_left - b.seconds_left);
  return card("Certificates", facts(soonest.slice(0, 3).map((one) => [brief(one.name), expiry(one)])), soonest.length > 3 && muted(`${soonest.length - 3} more expire later.`));
}

/** @param {Visit} visit */
export function overviewView({ namespace, signal }) {
  const [content, summary] = [h("div", { class: "stack" }), h("p", { class: "muted" })];
  /** @type {Json} */
  let status;
  /** @type {Json} */
  let snapshots;
  /** @type {unknown} */
  let statusError;
  /** Stands in while there is no status. @type {Diagnosis | undefined} */
  let diagnosis;
  let statusReturned = new AbortController();
  /** @type {import("../parts/nodes.js").Measurements | undefined} */
  let measured;
  /** Only the kinds that the user may list. @type {Record<string, Live | undefined>} */
  const lives = {};
  const shownNodes = () => ranked(lives.nodes?.list ?? []).slice(0, ROWS_MAX).map(({ object }) => object);

  /** @param {FindingReport | undefined} report */
  const verdict = (report) => {
    if (!report) return card("Health", failedNotice(diagnosis?.error) || loading("the status"));
    if (status) return problemCard(report, "The cluster is healthy", status.trafficTotals && [status.trafficTotals]);
    if (!report.findings.length && report.unchecked.some(({ subject }) => subject === "pods")) {
      const hint = `The pods ${namespace ? `of ${namespace}` : "of all namespaces"} cannot be listed. Enter a namespace in which you have rights.`;
      return card("Not checked", muted(hint), uncheckedNotice(report.unchecked));
    }
    const why = { 403: "Only administrators see the findings about servers, backups and certificates.", 404: "" }[codeOf(statusError)] ?? `The status of the servers is not available: ${messageOf(statusError)}`;
    return problemCard(report, namespace ? `Everything in ${namespace} is healthy` : "No object has a problem", report.traffic, why && muted(why));
  };
  const draw = throttle(250, () => {
    const { nodes, events } = lives;
    if (nodes?.isLoaded) measured ??= measureNodes(shownNodes, signal, draw);
    const workloads = WORKLOADS.flatMap((id) => lives[id] ?? []);
    /** @type {FindingReport | undefined} */
    const report = status ? { findings: [...status.problems, ...entries(status.advice)], pending: entries(status.pending), unchecked: entries(status.unchecked) } : diagnosis?.report;
    patch(summary, [home.server, status && `Coracle ${status.version}`].filter(Boolean).join(" · "));
    patch(
      content,
      verdict(report),
      workloads.length > 0 && workloadCard(workloads, namespace, report),
      nodes && card(["Nodes", nodes.items.size > ROWS_MAX && h("a", { href: "/r/nodes" }, `All ${nodes.items.size}`)], substitute(nodes, "nodes", muted("No node has joined.")) ?? nodeTable(shownNodes(), measured)),
      status && h("div", { class: "side-by-side" }, serverCard(status), backupCard(status, snapshots), certificateCard(status)),
      events && card("Recent warnings", substitute(events, "events", muted("There are none.")) ?? eventTable(newestFirst(events.list).slice(0, WARNINGS_MAX), true)),
    );
  });
  const objectsChanged = () => {
    diagnosis?.refresh();
    draw();
  };
  /** @param {string[]} ids */
  const follow = async (...ids) => {
    for (const kind of await listable(ids.map(builtIn), namespace)) {
      lives[kind.id] ??= new Live(kind, { namespace, fields: kind.id === "events" ? "type=Warning" : undefined, max: READ_MAX }, signal, objectsChanged);
    }
  };
  follow("nodes", "events", ...WORKLOADS).then(draw);
  repeat(STATUS_INTERVAL, signal, async () => {
    // A refusal will not change, and would fill the audit log.
    if ([403, 404].includes(codeOf(statusError))) return draw();
    try {
      [status, snapshots] = await Promise.all([request("/coracle/v1/status", { signal }), request("/coracle/v1/snapshots", { signal }).catch(() => [])]);
      statusReturned.abort();
      diagnosis = undefined;
    } catch (error) {
      // Without a connection the whole page shows its last state, and says so.
      if (status && error instanceof ApiError && error.isOffline) return;
      [status, statusError] = [undefined, error];
      if (!diagnosis) statusReturned = new AbortController();
      diagnosis ??= new Diagnosis(namespace, AbortSignal.any([signal, statusReturned.signal]), draw);
    }
    draw();
  });
  return page("Overview", summary, content);
}
