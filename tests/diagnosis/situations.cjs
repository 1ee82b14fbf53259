// Checks the first finding of each situation in `coracle status` and in Chromium, on a cluster of two hosts.
// SITUATIONS='crash plain' selects some. One whose namespace exists is only checked, so a cluster can serve several runs.

const assert = require("node:assert/strict");
const { execFileSync, spawnSync } = require("node:child_process");
const path = require("node:path");
const { after, before, test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { launch, open } = require("../dashboard/browser.cjs");
const { HOSTS, KUBECONFIG, importShell, kubectl, startDashboard } = require("../dashboard/cluster.cjs");
const { broken, deletions, disturbances } = require("./broken.cjs");
const { healthy } = require("./healthy.cjs");
const { Namespace, until } = require("./namespace.cjs");

/**
 * @typedef {[code: string, object: string, text: RegExp]} Expected the object is `Kind/name`
 * @typedef {(namespace: Namespace) => unknown} Step
 *
 * @typedef {object} Situation its key names its namespace
 * @property {string} [source] where it comes from, and the true cause
 * @property {object[]} objects applied at the start, so that all situations share the grace periods of the rules
 * @property {Step} [next] runs when all objects are applied
 * @property {Step} [disturb] runs just before the check
 * @property {Step} [restore] runs after it
 * @property {Expected} [first] the first problem
 * @property {[code: string, object: string][]} [others] the further problems; without it there must be none
 * @property {Expected} [advice] the only finding of a situation that is just a risk
 * @property {string[]} [unchecked] the only subjects that may be unchecked, as a dead node is until the failover removes its pods
 * @property {string[]} [reached] arguments of `kubectl wait` for the state that a healthy situation is about
 */

/** Seconds from the last step of the preparation, or from a disturbance, within which a finding must appear. */
const TIMEOUT = Number(process.env.SITUATION_TIMEOUT ?? 240);
const DELETION_TIMEOUT = TIMEOUT + 300;
/** Seconds after which the absence of findings cannot be due to a grace period. */
const SETTLED = 90;
const CLUSTER_SCOPED = /^(Node|Namespace|APIService|\w+WebhookConfiguration)$/;

const all = { ...deletions, ...broken, ...healthy, ...disturbances };
const selected = process.env.SITUATIONS?.split(/[\s,]+/).filter(Boolean) ?? Object.keys(all);
assert.deepEqual(selected.filter((name) => !(name in all)), [], `SITUATIONS takes: ${Object.keys(all).join(" ")}`);
assert.equal(Object.keys(all).length, [deletions, broken, healthy, disturbances].flatMap(Object.keys).length, "two situations share a name");
const chosen = (/** @type {Record<string, Situation>} */ table) => Object.entries(table).filter(([name]) => selected.includes(name)).map(([name, situation]) => [new Namespace(name), situation]);

let browser, dashboard, page, preparedAt;

function installGatewayApi() {
  execFileSync("kubectl", ["--kubeconfig", KUBECONFIG, "apply", "--server-side", "-f", process.env.GATEWAY_API], { stdio: "pipe" });
  kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=90s");
}

async function prepare() {
  const existing = kubectl("get", "namespaces", "-o", "name").split("\n");
  const missing = chosen(all).filter(([{ name }]) => !existing.includes(`namespace/${name}`));
  if (!missing.length) return;
  importShell();
  installGatewayApi();
  for (const [namespace, { objects, next }] of missing) {
    namespace.apply(...objects);
    // Their grace period is the longest, so it starts first.
    if (namespace.name in deletions) await next(namespace);
  }
  for (const [namespace, { next }] of missing) if (!(namespace.name in deletions)) await next?.(namespace);
}

before(async () => {
  await prepare();
  preparedAt = Date.now();
  [browser, dashboard] = await Promise.all([launch(), startDashboard()]);
  page = await open(browser, dashboard.link);
});

after(async () => {
  dashboard?.stop();
  await browser?.close();
});

/** The findings of the command, problems first, in the form of `fromPage`. */
function fromCommand({ name }, allowedGaps) {
  const { status, stdout, stderr } = spawnSync(process.env.CORACLE_BIN, ["status", "-n", name, "-o", "json", "--data-dir", path.join(HOSTS, "s1/data")], { encoding: "utf8" });
  assert.match(stdout, /^\{/, stderr);
  const { problems, advice = [], unchecked = [] } = JSON.parse(stdout);
  assert.deepEqual(unchecked.filter(({ subject }) => !allowedGaps.includes(subject)), []);
  assert.equal(status !== 0, problems.length > 0, `exit code ${status} with ${problems.length} problems`);
  const brief = (isAdvice) => ({ code, object, what, remedy }) => {
    assert.notEqual(remedy, "", what);
    return { code, isAdvice, object: object && `${object.kind}/${object.namespace ?? ""}/${object.name}`, text: `${what}\n${remedy}` };
  };
  return [...problems.map(brief(false)), ...advice.map(brief(true))];
}

/** The findings in the Applications view, once it shows a report. */
async function fromPage({ name }, allowedGaps) {
  const previous = await page.evaluateHandle(() => document.querySelector("main .slot"));
  // As a link does: loading the page anew for each situation would take most of the time.
  const follow = (href) => {
    const link = document.body.appendChild(Object.assign(document.createElement("a"), { href }));
    link.click();
    link.remove();
  };
  const [response] = await Promise.all([page.waitForResponse(`**/-/findings?namespace=${name}`), page.evaluate(follow, `/applications?ns=${name}`)]);
  await page.waitForFunction((element) => !element?.isConnected, previous);
  assert.equal(response.status(), 200);
  const { findings = [], unchecked = [] } = await response.json();
  assert.deepEqual(unchecked.filter(({ subject }) => !allowedGaps.includes(subject)), []);
  await page.locator("main .slot").first().waitFor({ state: "attached" });
  if (findings.length) await page.locator("main [data-code]").first().waitFor();
  assert.deepEqual(page.faults.splice(0), []);
  return page.locator("main [data-code]").evaluateAll((elements) =>
    elements.map((element) => {
      // The links to related and affected objects explain nothing by themselves.
      const text = [".message", "dd"].map((part) => element.querySelector(part).textContent).join("\n");
      return { code: element.dataset.code, isAdvice: element.dataset.severity === "advice", object: element.dataset.object, text };
    }),
  );
}

/** @param {Namespace} namespace @param {Situation} situation @param {string} where */
function assertFindings(namespace, { first, others = [], advice }, where, findings) {
  const report = `${where} reports ${JSON.stringify(findings, null, 1)}`;
  const identity = ([code, object]) => {
    const [kind, name] = namespace.expand(object).split("/");
    return `${code} ${kind}/${CLUSTER_SCOPED.test(kind) ? "" : namespace.name}/${name}`;
  };
  // Advice may accompany a problem. The page repeats a finding for each application that it affects.
  const counted = findings.filter(({ isAdvice }, index) => !first || !isAdvice || index === 0).map(({ code, object }) => `${code} ${object}`);
  const expected = [first ?? advice, ...others].filter(Boolean).map(identity);
  assert.deepEqual(where === "the page" ? [...new Set(counted)] : counted, expected, `expected [${expected}], but ${report}`);
  if (!expected.length) return;
  assert.equal(findings[0].isAdvice, !first, `wrong severity: ${report}`);
  // The name of the namespace often contains the expected word.
  const [, , word] = first ?? advice;
  assert.match(findings[0].text.replace(new RegExp(`(?<=-n |--namespace[ =])${namespace.name}|${namespace.name}(?=/)`, "g"), ""), word, `expected ${word}, but ${report}`);
  for (const { text } of findings) assert.doesNotMatch(text, /describe/, report);
}

async function check(namespace, situation, deadline) {
  await until(deadline, () => assertFindings(namespace, situation, "the command", fromCommand(namespace, situation.unchecked ?? [])));
  await until(deadline, async () => assertFindings(namespace, situation, "the page", await fromPage(namespace, situation.unchecked ?? [])));
}

for (const [namespace, situation] of chosen(broken)) {
  test(`${namespace.name} (${situation.source})`, () => check(namespace, situation, preparedAt + TIMEOUT * 1000));
}

for (const [namespace, situation] of chosen(healthy)) {
  test(`${namespace.name} is healthy`, async () => {
    if (situation.reached) namespace.wait(...situation.reached);
    await sleep(Math.max(0, preparedAt + Math.min(SETTLED, TIMEOUT) * 1000 - Date.now()));
    // No retry: a false alarm counts even if it passes.
    await check(namespace, situation, 0);
  });
}

for (const [namespace, situation] of chosen(deletions)) {
  test(`${namespace.name} (${situation.source})`, () => check(namespace, situation, preparedAt + DELETION_TIMEOUT * 1000));
}

for (const [namespace, situation] of chosen(disturbances)) {
  test(`${namespace.name} (${situation.source})`, async () => {
    try {
      await situation.disturb(namespace);
      await check(namespace, situation, Date.now() + TIMEOUT * 1000);
    } finally {
      await situation.restore?.(namespace);
    }
  });
}
