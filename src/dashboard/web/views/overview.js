// The first page: what is wrong, what runs, and the state of the machines.

import { home, listable } from "../lib/access.js";
import { codeOf, messageOf, request } from "../lib/api.js";
import { h, patch, repeat, throttle } from "../lib/dom.js";
import { bytes, duration, entries, plural } from "../lib/format.js";
import { diagnose, severity } from "../lib/health.js";
import { builtIn, kindOf, pageOf } from "../lib/kinds.js";
import { Live } from "../lib/live.js";
import { inNamespace } from "../lib/router.js";
import { eventTable, newestFirst } from "../parts/events.js";
import { findings } from "../parts/findings.js";
import { measureNodes, nodeTable } from "../parts/nodes.js";
import { ago, card, facts, loading, page, state, substitute, table, withCode } from "../parts/states.js";

/** A status probes the network and the disk, so it is requested sparingly. */
const STATUS_INTERVAL = 15_000;
const WORKLOADS = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];
const ROWS_MAX = 12;
const WARNINGS_MAX = 8;
const READ_MAX = 2000;

/** The worst first. @param {Item[]} objects */
function ranked(objects) {
  const all = objects.map((object) => ({ object, diagnosis: diagnose(object) }));
  return all.sort((a, b) => severity(a.diagnosis?.tone) - severity(b.diagnosis?.tone) || a.object.metadata.name.localeCompare(b.object.metadata.name));
}

/** @param {string} text */
const muted = (text) => h("p", { class: "muted" }, withCode(text));

/** @param {{what: string, remedy: string}[]} problems @param {string} healthy @param {Child} [note] */
function problemCard(problems, healthy, note) {
  const title = problems.length ? state("bad", `${plural(problems.length, "problem")} ${problems.length === 1 ? "needs" : "need"} attention`) : state("good", healthy);
  return h("section", { class: `card verdict ${problems.length ? "bad" : "good"}` }, h("h2", {}, title), problems.length > 0 && findings(problems), note);
}

/** The problems that objects show, for those who cannot have the status. @param {Item[]} objects */
function problemsOf(objects) {
  const faulty = ranked(objects).filter(({ object, diagnosis }) => diagnosis?.tone === "bad" && diagnosis.what && object.status?.phase !== "Failed");
  return faulty.slice(0, ROWS_MAX).map(({ object: { kind, metadata }, diagnosis }) => ({
    what: `${kind.toLowerCase()} ${[metadata.namespace, metadata.name].filter(Boolean).join("/")}: ${diagnosis?.what}`,
    remedy: diagnosis?.remedy ?? "",
  }));
}

/** @param {Live[]} sources @param {string} namespace */
function workloadCard(sources, namespace) {
  const all = ranked(sources.flatMap((live) => live.list));
  const tiles = all.slice(0, ROWS_MAX).map(({ object, diagnosis }) => {
    const { tone = "idle", state: text = "" } = diagnosis ?? {};
    const kind = kindOf(object);
    const content = [h("span", { class: "label" }, namespace ? object.kind : `${object.kind} · ${object.metadata.namespace}`), h("span", { class: "name" }, object.metadata.name), state(tone, text)];
    return h("li", {}, h("a", { class: `box ${tone}`, href: kind && pageOf(kind, object.metadata) }, content));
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
  /** @type {import("../parts/nodes.js").Measurements | undefined} */
  let measured;
  /** Only the kinds that the user may list. @type {Record<string, Live | undefined>} */
  const lives = {};
  const shownNodes = () => ranked(lives.nodes?.list ?? []).slice(0, ROWS_MAX).map(({ object }) => object);

  const verdict = () => {
    if (status) return problemCard(status.problems, "The cluster is healthy");
    if (!statusError || lives.pods?.isSettled === false) return card("Health", loading("the status"));
    const why = { 403: "Only administrators see the findings of `coracle status`.", 404: "This cluster has no `coracle status`." }[codeOf(statusError)] ?? messageOf(statusError);
    if (!lives.pods?.isLoaded) return card("Health", muted(`${why} You cannot list the pods ${namespace ? `of ${namespace}` : "of all namespaces"}; enter a namespace in which you have rights.`));
    const objects = ["nodes", "pods", ...WORKLOADS].flatMap((id) => lives[id]?.list ?? []);
    return problemCard(problemsOf(objects), "No pod or workload has a problem", muted(`${why} This covers the objects that you can list${namespace && ` in ${namespace}`}.`));
  };
  const draw = throttle(250, () => {
    const { nodes, events } = lives;
    if (nodes?.isLoaded) measured ??= measureNodes(shownNodes, signal, draw);
    const workloads = WORKLOADS.flatMap((id) => lives[id] ?? []);
    patch(summary, [home.server, status && `Coracle ${status.version}`].filter(Boolean).join(" · "));
    patch(
      content,
      verdict(),
      workloads.length > 0 && workloadCard(workloads, namespace),
      nodes && card(["Nodes", nodes.items.size > ROWS_MAX && h("a", { href: "/r/nodes" }, `All ${nodes.items.size}`)], substitute(nodes, "nodes", muted("No node has joined.")) ?? nodeTable(shownNodes(), measured)),
      status && h("div", { class: "side-by-side" }, serverCard(status), backupCard(status, snapshots), certificateCard(status)),
      events && card("Recent warnings", substitute(events, "events", muted("There are none.")) ?? eventTable(newestFirst(events.list).slice(0, WARNINGS_MAX), true)),
    );
  });
  /** @param {string[]} ids */
  const follow = async (...ids) => {
    for (const kind of await listable(ids.map(builtIn), namespace)) {
      lives[kind.id] ??= new Live(kind, { namespace, fields: kind.id === "events" ? "type=Warning" : undefined, max: READ_MAX }, signal, draw);
    }
  };
  follow("nodes", "events", ...WORKLOADS).then(draw);
  repeat(STATUS_INTERVAL, signal, async () => {
    // A refusal will not change, and would fill the audit log.
    if ([403, 404].includes(codeOf(statusError))) return draw();
    try {
      [status, snapshots] = await Promise.all([request("/coracle/v1/status", { signal }), request("/coracle/v1/snapshots", { signal }).catch(() => [])]);
    } catch (error) {
      if (!status && !signal.aborted) await follow("pods");
      statusError = error;
    }
    draw();
  });
  return page("Overview", summary, content);
}
