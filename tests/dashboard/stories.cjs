// What people do with the dashboard, in Chromium and against a cluster of two hosts.

const assert = require("node:assert/strict");
const fs = require("node:fs");
const http = require("node:http");
const path = require("node:path");
const { after, before, test } = require("node:test");
const { SIZES, assertAccessible, eventually, launch, open } = require("./browser.cjs");
const { HOSTS, apply, coracle, deployment, hello, hosts, importShell, ingress, kubectl, object, pod, service, shell, startDashboard } = require("./cluster.cjs");
const { openShop, tour } = require("./shop.cjs");

let browser, dashboard;

before(async () => {
  importShell();
  openShop();
  [browser, dashboard] = await Promise.all([launch(), startDashboard()]);
});

after(async () => {
  dashboard?.stop();
  await browser?.close();
});

/** A story gets the administrator's page. `own` registers another page or dashboard, which is checked and closed with it. */
function story(name, steps) {
  test(name, async () => {
    const owned = [];
    const own = (one) => owned[owned.push(one) - 1];
    const page = own(await open(browser, await dashboard.nextLink()));
    try {
      await steps(page, own);
      assert.deepEqual(owned.flatMap(({ faults = [] }) => faults), []);
    } catch (error) {
      const describe = async (one) => `${one.faults.join("\n")}\n${one.url()} shows: ${JSON.stringify((await one.innerText("main")).slice(0, 1500))}`;
      throw new Error([error.stack, ...(await Promise.all(owned.filter(({ faults }) => faults).map(describe)))].join("\n"), { cause: error });
    } finally {
      for (const one of owned) await (one.stop?.() ?? one.context().close());
    }
  });
}

const field = (namespace, name, jsonPath) => kubectl("-n", namespace, "get", name, "-o", `jsonpath={${jsonPath}}`);
const awaitField = (namespace, name, jsonPath, value) => eventually(() => assert.equal(field(namespace, name, jsonPath), value));
const buttons = (page) => page.locator(".heading button").allInnerTexts();
/** The findings on the page, each as its code and its object. */
const findings = (page) => page.locator("[data-code]").evaluateAll((all) => all.map(({ dataset }) => `${dataset.code} ${dataset.object}`));
const verdict = (page, application) => page.locator(".card > h2", { hasText: new RegExp(`^${application} `) }).locator(".state").innerText();

async function rewrite(page, from, to) {
  const text = await page.getByLabel("YAML").inputValue();
  assert.ok(text.includes(from), text);
  await page.getByLabel("YAML").fill(text.replaceAll(from, to));
  await page.push("Review changes");
}

story("a person finds out why a pod does not start, and fixes it", async (page) => {
  apply("fix", deployment("web", 1, { ...hello, image: "coracle.local/helo", imagePullPolicy: "Never" }));
  await eventually(() => assert.match(field("fix", "pods", ".items[0].status.containerStatuses[0].state.waiting.reason"), /Image/));
  await page.visit("/");
  await page.follow("deployment fix/web");
  await page.locator(".heading .pill.bad").waitFor();
  assert.deepEqual(await findings(page), ["image-unavailable Deployment/fix/web"]);
  await page.locator(".finding").getByText("coracle.local/helo").first().waitFor();
  await page.follow("Edit Deployment web");
  await rewrite(page, "imagePullPolicy", "imagePulPolicy");
  await page.sees(/unknown field .*imagePulPolicy/);
  await rewrite(page, "imagePulPolicy", "imagePullPolicy");
  await page.sees("No change.");
  await page.push("Back to the text");
  await rewrite(page, "local/helo", "local/hello");
  await page.sees("Result of the dry run");
  assert.deepEqual((await page.locator(".diff :is(del, ins)").allInnerTexts()).map((line) => line.replace(/ +(- )?/, "")), ["-image: coracle.local/helo", "+image: coracle.local/hello"]);
  assert.equal(field("fix", "deployment/web", ".metadata.generation"), "1");
  // A change by another client between the review and the confirmation is kept.
  kubectl("-n", "fix", "label", "deployment/web", "team=a");
  await page.push("Apply");
  await page.locator(".pill").getByText("1/1 ready", { exact: true }).waitFor();
  assert.equal(field("fix", "deployment/web", ".metadata.labels.team"), "a");
});

story("the overview shows machines, backups, certificates and warnings", async (page) => {
  const card = (title) => page.locator(".card", { has: page.getByRole("heading", { name: title }) });
  await eventually(async () => assert.equal(await card("Nodes").getByRole("meter").count(), 6));
  assert.match(await card("Servers").innerText(), /s1\s+Leader\s+0 entries\s+ready/);
  // The schedule adds one at noon and at midnight.
  assert.match(await card("Backups").innerText(), /\b(1 snapshot|2 snapshots) on s1/);
  assert.match(await card("Certificates").innerText(), /36\dd left/);
  await card("Recent warnings").getByText("BackOff").first().waitFor();
});

story("the overview says what its verdict rests on, and is not healthy while requests fail", async (page) => {
  const status = JSON.parse(kubectl("get", "--raw", "/coracle/v1/status"));
  assert.equal(typeof status.trafficTotals.requests, "number");
  const failing = { code: "requests-failing", severity: "advice", what: "a cause", remedy: "" };
  for (const [fields, expected] of [
    [{ trafficTotals: { requests: 9, errors: 1 } }, /^The cluster is healthy\s[^]*has seen 9 requests, 1 with a server error\.$/],
    [{ advice: [failing] }, /^No problem was confirmed, but requests fail/],
  ]) {
    await page.route("**/coracle/v1/status", (route) => route.fulfill({ json: { ...status, problems: [], advice: [], pending: [], unchecked: [], ...fields } }));
    await page.reload();
    assert.match(await page.locator(".verdict").innerText(), expected);
  }
});

story("a picture marks each kind of broken link, and mends with the objects", async (page) => {
  const claim = object("v1", "PersistentVolumeClaim", "data", { spec: { storageClassName: "fast", accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } } });
  const database = deployment("db", 1, hello, { volumes: [{ name: "data", persistentVolumeClaim: { claimName: "data" } }] });
  const route = ingress("site", "a.example", { "/": ["web", 8080], "/x": ["gone", 80] });
  apply("broken", deployment("web", 1, hello), service("web", "wbe"), service("named", "web", "https"), service("numbered", "web", 3000), route, claim, database);
  await page.visit("/applications?ns=broken");
  const expected = [
    "selector-mismatch Service/broken/web",
    "service-missing Ingress/broken/site",
    "service-port-missing Ingress/broken/site",
    "storage-class-missing PersistentVolumeClaim/broken/data",
    "target-port-mismatch Service/broken/named",
    "target-port-mismatch Service/broken/numbered",
  ];
  await eventually(async () => assert.deepEqual((await findings(page)).sort(), expected));
  assert.deepEqual([await verdict(page, "db"), await verdict(page, "web")], ["Broken", "Broken"]);
  await page.visit("/r/deployments.apps/broken/web?tab=application");
  await eventually(async () => assert.equal(await page.locator(".picture circle").count(), 5));
  apply("broken", service("web", "web"), service("named", "web"), service("numbered", "web", 8080), ingress("site", "a.example", { "/": ["web", 80] }));
  await eventually(async () => assert.equal(await page.locator(".picture circle, .finding").count(), 0));
  await eventually(async () => assert.equal(await verdict(page, "web"), "Healthy"));
  assert.deepEqual(await page.locator(".box .label").allInnerTexts(), ["Ingress", "Service", "Service", "Service", "Deployment", "Pod", "Node"]);
  kubectl("delete", "namespace", "broken", "--wait=false");
});

story("an application is healthy only as far as the diagnosis says so", async (page) => {
  const autoscaler = object("autoscaling/v2", "HorizontalPodAutoscaler", "web", { spec: { maxReplicas: 3, scaleTargetRef: { apiVersion: "apps/v1", kind: "Deployment", name: "web" } } });
  apply("verdict", deployment("web", 0, hello), autoscaler);
  const web = { apiVersion: "apps/v1", kind: "Deployment", namespace: "verdict", name: "web" };
  const finding = (code, severity, object, rest) => ({ code, severity, object, what: "a cause", remedy: "run: true", command: "true", ...rest });
  const node = { apiVersion: "v1", kind: "Node", name: "a1" };
  const scaler = { ...web, apiVersion: "autoscaling/v1", kind: "HorizontalPodAutoscaler" };
  let response;
  await page.route("**/-/findings?namespace=verdict", (route) => route.fulfill(response));
  for (const [report, expected, listed = []] of [
    [undefined, "Not checked"],
    [{ pending: [web] }, "Starting"],
    [{ unchecked: [{ subject: "secrets", reason: "forbidden" }] }, "Partly checked"],
    [{ unchecked: [{ subject: "routes", reason: "forbidden" }] }, "Healthy"],
    [{ unchecked: [{ subject: "ports", reason: "timeout", objects: [web] }] }, "Partly checked"],
    [{ unchecked: [{ subject: "ports", reason: "timeout", objects: [{ ...web, name: "other" }] }] }, "Healthy"],
    [{ findings: [finding("a", "warning", node), finding("b", "advice", web)] }, "Healthy", ["a Node//a1", "b Deployment/verdict/web"]],
    [{ findings: [finding("requests-failing", "advice", web)] }, "Requests fail", ["requests-failing Deployment/verdict/web"]],
    [{ findings: [finding("a", "warning", scaler), finding("b", "warning", node)] }, "Degraded", ["a HorizontalPodAutoscaler/verdict/web", "b Node//a1"]],
    [{ findings: [finding("a", "critical", node, { affected: [web] })] }, "Broken", ["a Node//a1"]],
  ]) {
    response = report ? { json: report } : { status: 500, json: { message: "out of order" } };
    await page.visit("/applications?ns=verdict");
    await page.sees(report ? "1 to 3 pods" : "the diagnosis failed: out of order");
    if (report?.unchecked) await page.sees(`Not checked: ${report.unchecked[0].subject}`);
    await eventually(async () => assert.deepEqual([await verdict(page, "web"), await findings(page)], [expected, listed]));
  }
  assert.equal(await page.locator(".finding code").innerText(), "true");
  await page.follow("deployment verdict/web");
  await page.locator(".heading .pill.bad").waitFor();
  assert.deepEqual(await findings(page), ["a Node//a1"]);
  response = { json: { unchecked: [{ subject: "secrets", reason: "forbidden" }] } };
  await page.sees("Not checked: secrets");

  response = { json: {} };
  const verdicts = (...expected) => eventually(async () => assert.deepEqual(await page.locator(".card > h2 .state").allInnerTexts(), expected));
  await page.visit("/applications?ns=verdict");
  await verdicts("Healthy");
  await page.sees("Responses were not.");
  response = { json: { traffic: [] } };
  await page.visit("/applications?ns=verdict");
  await page.sees("No requests were seen by the ingress proxy.");
  let release;
  const released = new Promise((resolve) => (release = resolve));
  await page.route("**/-/findings?namespace=verdict", (route) => released.then(() => route.fallback()));
  kubectl("-n", "verdict", "set", "image", "deployment/web", "*=other");
  apply("verdict", deployment("new", 0, hello));
  await verdicts("Not checked", "Not checked");
  release();
  await verdicts("Healthy", "Healthy");
  kubectl("delete", "namespace", "verdict", "--wait=false");
});

story("unusual objects are shown without a false alarm", async (page) => {
  const typed = (name, spec) => object("v1", "Service", name, { spec });
  const template = { spec: { restartPolicy: "Never", containers: [shell("exit 3")] } };
  apply(
    "unusual",
    object("v1", "ConfigMap", "keys", { data: { constructor: "plain text" }, binaryData: { blob: "/w==" } }),
    typed("alias", { type: "ExternalName", externalName: "db.example", selector: { app: "none" } }),
    typed("manual", { ports: [{ port: 80 }] }),
    ingress("site", "unusual.example", { "/": ["manual", 80], "/db": ["alias", 80] }),
    object("batch/v1", "Job", "once", { spec: { backoffLimit: 0, template } }),
  );
  await page.visit("/r/configmaps/unusual/keys");
  await page.sees("plain text");
  await page.sees("1 B of binary data");
  await page.visit("/r/services/unusual/alias");
  await page.sees("db.example");
  assert.deepEqual(await page.locator(".tabs a").allInnerTexts(), ["Details", "Application", "History", "YAML"]);
  await page.visit("/applications?ns=unusual");
  await page.sees("No selector · 80");
  await eventually(async () => assert.deepEqual((await findings(page)).filter((one) => !one.includes("/manual")), ["job-failed Job/unusual/once"]));
  kubectl("delete", "namespace", "unusual", "--wait=false");
});

story("logs follow, are searched, and cover a workload's pods and a previous run", async (page) => {
  const counter = shell('i=0; while :; do i=$((i + 1)); printf "\\033[32mline $i.\\033[m\\n"; sleep 0.2; done');
  const once = shell("if [ -e /state/ran ]; then echo second run; sleep 999; fi; echo >/state/ran; echo first run; exit 3", { volumeMounts: [{ name: "state", mountPath: "/state" }] });
  apply("logs", deployment("count", 8, counter), pod("crashed", once, { volumes: [{ name: "state", emptyDir: {} }] }));
  await page.visit("/r/deployments.apps/logs/count?tab=logs");
  // More streams than a browser has connections.
  await eventually(async () => assert.equal(new Set(await page.locator(".log .source").allTextContents()).size, 8));
  await page.getByLabel("Search the log").fill("LINE 25.");
  await eventually(async () => assert.equal(await page.locator(".log mark").count(), 8));
  assert.ok((await page.locator(".log > div").allInnerTexts()).every((line) => /^count-\S+ line 25\.$/.test(line)));
  kubectl("-n", "logs", "delete", "deployment/count", "--wait=false");
  await page.visit("/r/pods/logs/crashed?tab=logs");
  await page.sees("second run");
  await page.getByLabel("Previous run").check();
  await eventually(async () => assert.deepEqual(await page.locator(".log > div").allInnerTexts(), ["first run"]));
});

story("the log of a failing init container opens first, without control sequences and with its long lines", async (page) => {
  const script = String.raw`printf '\033[38:2::1:2:3ma\033(B\033]8;;http://x\033\\b\rc\n'; head -c 30000 /dev/zero | tr '\0' x; echo END; exit 1`;
  apply("init", pod("slow", hello, { restartPolicy: "Never", initContainers: [shell("true", { name: "first" }), shell(script, { name: "second" })] }));
  await awaitField("init", "pod/slow", ".status.phase", "Failed");
  await page.visit("/r/pods/init/slow?tab=logs");
  await page.sees("Download has the rest");
  assert.equal(await page.locator(".log > div").first().innerText(), "ab c");
  await page.getByLabel("Search the log").fill("xEND");
  await page.sees("1 of 2 lines");
  kubectl("delete", "namespace", "init", "--wait=false");
});

story("the logs of a deleted pod are found by its workload, its name and its namespace", async (page) => {
  const script = "if [ -e /state/ran ]; then echo '<b>second run</b>'; sleep 999; fi; echo >/state/ran; echo first run; exit 3";
  const once = shell(script, { volumeMounts: [{ name: "state", mountPath: "/state" }] });
  apply("gone", deployment("worker", 1, once, { volumes: [{ name: "state", emptyDir: {} }], terminationGracePeriodSeconds: 1 }));
  await eventually(() => assert.match(kubectl("-n", "gone", "logs", "deployment/worker"), /second run/));
  const name = field("gone", "pods", ".items[0].metadata.name");
  const shows = (...lines) => eventually(async () => assert.deepEqual(await page.locator(".log > div").allInnerTexts(), lines));
  await page.visit("/r/deployments.apps/gone/worker");
  await page.follow("Deleted pods");
  await page.sees("No logs of deleted pods were found.");
  kubectl("-n", "gone", "delete", "pod", name);
  await page.follow(name);
  await shows("<b>second run</b>");
  await page.getByLabel("Previous run").check();
  await shows("first run");
  await assertAccessible(page, "the log of a deleted pod");
  kubectl("-n", "gone", "delete", "deployment/worker");
  for (const target of [`/r/pods/gone/${name}`, "/r/deployments.apps/gone/worker", "/r/namespaces/gone?tab=deleted"]) {
    await page.visit(target);
    await page.follow(name);
    await shows("<b>second run</b>");
  }
  kubectl("delete", "namespace", "gone", "--wait=false");
});

story("an edit that undoes a concurrent change warns of it", async (page) => {
  apply("race", deployment("web", 0, hello));
  await page.visit("/r/deployments.apps/race/web?tab=edit");
  await rewrite(page, "replicas:", "replica:");
  await page.sees(/^strict decoding error: unknown field "spec.replica"$/);
  kubectl("-n", "race", "set", "env", "deployment/web", "THEIRS=1");
  await rewrite(page, "replica:", "replicas:");
  await page.sees("No change.");
  await page.push("Back to the text");
  await rewrite(page, "local/hello", "local/other");
  await page.sees("spec.template.spec.containers has changed since you opened the editor");
});

story("a person types into a shell", async (page) => {
  apply("shell", pod("box", shell("sleep 999")), pod("bare", hello));
  await page.visit("/r/pods/shell/box?tab=shell");
  await page.sees("/ #");
  await page.keyboard.type("echo $((6 * 7))x");
  await page.keyboard.press("Backspace");
  await page.keyboard.type(" grün\n");
  await page.sees(/^42 grün$/);
  await page.keyboard.type("seq 300; echo started; sleep 999\n");
  await page.sees(/^started$/);
  await page.keyboard.press("Control+c");
  // One read of the parent: allInnerTexts selects rows and reads them in two steps, between which the screen can scroll.
  assert.equal((await page.locator(".terminal").innerText()).match(/^[1-9]\d*$/gm).length, 300);
  await page.setViewportSize({ width: 1000, height: 600 });
  await eventually(async () => {
    await page.keyboard.type("stty size\n");
    const rows = await page.locator(".terminal > div:last-of-type > .row").allInnerTexts();
    assert.ok(rows.length < 24 && rows.some((row) => row.startsWith(`${rows.length} `)), rows.join("\n"));
  });
  await page.keyboard.type("vi /note\n");
  await page.sees("- /note 1/1");
  await page.keyboard.type("iwritten");
  await page.keyboard.press("Escape");
  await page.sees(/^- \/note \[Modified\]/);
  await page.keyboard.type(":wq\n");
  await eventually(() => assert.equal(kubectl("-n", "shell", "exec", "box", "--", "cat", "/note"), "written"));
  await page.keyboard.type("seq 300; exit\n");
  await page.sees("The shell has ended.");
  assert.ok(await page.locator(".terminal").evaluate((one) => one.scrollHeight - one.scrollTop - one.clientHeight < 2), "the last lines stay in view");
  await page.visit("/r/pods/shell/bare?tab=shell");
  await page.sees("This image has no shell.");
});

story("usage has the time before the page was opened, beside requests and limits", async (page) => {
  const name = field("shop", "pods", '.items[?(@.metadata.labels.app=="storefront")].metadata.name').split(" ")[0];
  const history = () => JSON.parse(kubectl("get", "--raw", `/apis/metrics.k8s.io/v1beta1/namespaces/shop/pods/${name}?history=true`)).history;
  await eventually(() => assert.ok(history().main.length >= 3));
  await page.visit(`/r/pods/shop/${name}?tab=usage`);
  await page.sees("limit 16 MiB");
  assert.match(await page.locator(".chart").first().innerText(), /request 10m\s*no limit/);
  assert.ok((await page.locator(".chart .line").last().getAttribute("d")).split("L").length > 3);
});

story("the history and the lists show what an application has used, and how its requests ended", async (page) => {
  const claim = object("v1", "PersistentVolumeClaim", "data", { spec: { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "16Mi" } } } });
  const volumes = [{ name: "data", persistentVolumeClaim: { claimName: "data" } }];
  const web = deployment("web", 1, { ...hello, volumeMounts: [{ name: "data", mountPath: "/data" }] }, { volumes });
  apply("night", claim, web, service("web", "web", 8081), ingress("web", "night.example.com", { "/": ["web", 80] }), deployment("worker", 1, shell("sleep 2")));
  const series = () => JSON.parse(kubectl("get", "--raw", "/coracle/history/namespaces/night")).series.night ?? {};
  const address = field("night", "node/s1", ".status.addresses[0].address");
  await eventually(() => assert.ok(series()["Deployment/web"]));
  await eventually(async () => {
    await new Promise((resolve, reject) => http.get(`http://${address}/`, { headers: { host: "night.example.com" } }, (response) => resolve(response.resume())).on("error", reject));
    assert.deepEqual(Object.keys(series()), ["Deployment/web", "Deployment/worker", "PersistentVolumeClaim/data", "Service/web"]);
  });
  await page.visit("/r/deployments.apps/night/web?tab=history");
  await page.sees(/^1 rollout at \d\d:\d\d$/);
  const captions = () => page.locator(".chart figcaption").allInnerTexts();
  assert.match((await captions()).join("|"), /^CPU [^|]+\|Memory [\d.]+ [KM]iB[^|]+\|Requests (\d+)\s[^|]+\D\1 failed\|Used [^|]+capacity/);
  await page.visit("/r/deployments.apps/night/worker?tab=history");
  await page.sees(/^\d restarts? around/);
  await page.visit("/r/nodes/s1?tab=history");
  await page.sees(/^Disk \d/);
  for (const [list, cell] of [["services", /^100%$/], ["persistentvolumeclaims", /^[\d.]+ \w*B of [\d.]+ .iB$/], ["nodes", /^\d+%$/]]) {
    await page.visit(`/r/${list}?ns=night`);
    await page.locator(".grid td").getByText(cell).first().waitFor();
  }
  await page.visit("/applications?ns=night");
  await page.sees("100% errors");

  // A night in which a node was off for an hour, and a cluster without a history.
  const ages = Array.from({ length: 288 }, (_, age) => age).filter((age) => age < 100 || age >= 112);
  const day = Object.fromEntries(ages.map((age) => [age, { memoryKib: age === 112 ? 1 << 20 : 1024, restarts: age === 99 ? 3 : 0 }]));
  let response = { json: { series: { night: { "Deployment/web": day } }, missingNodes: 1, isTruncated: false } };
  await page.route("**/coracle/history/**", (route) => route.fulfill(response));
  await page.visit("/r/deployments.apps/night/web?tab=history");
  await page.sees("The figures of 1 node are missing.");
  await page.sees(/^3 restarts around/);
  const memory = page.getByRole("img", { name: "Memory over 24 hours: now 1 MiB, peak 1 GiB" });
  assert.deepEqual(await Promise.all([".line", ".restart", ".rollout"].map((part) => memory.locator(part).count())), [2, 1, 1]);
  response = { status: 404, json: {} };
  await page.reload();
  await page.sees("This cluster keeps no history.");
  kubectl("delete", "namespace", "night", "--wait=false");
});

story("an application links to the Services that it calls, and to no others", async (page) => {
  const headless = object("v1", "Service", "db", { spec: { clusterIP: "None", selector: { app: "db" }, ports: [{ port: 8080 }] } });
  const urls = ["api.calls.svc.cluster.local", "db.calls.svc.cluster.local:8080", "storefront.shop.svc.cluster.local"];
  // Debian's busybox wget crashes on its own option for a timeout.
  const client = deployment("client", 1, shell(`while :; do for url in ${urls.join(" ")}; do busybox timeout 5 busybox wget -qO /dev/null http://$url/; done; sleep 1; done`));
  apply("calls", client, deployment("api", 1, hello), service("api", "api"), deployment("db", 1, hello), headless, deployment("unused", 1, hello), service("unused", "unused"));
  await eventually(() => assert.equal(JSON.parse(kubectl("get", "--raw", "/coracle/evidence/calls")).calls?.length, 3));
  await page.visit("/r/deployments.apps/calls/client?tab=application");
  const calls = page.getByRole("list", { name: "Calls" });
  await eventually(async () => assert.deepEqual(await calls.locator(".name").allInnerTexts(), ["api", "db", "storefront"]));
  await calls.getByText("Service in shop").waitFor();
  await calls.getByText("port 80 · Healthy").waitFor();
  await assertAccessible(page, "calls");
  await calls.getByRole("link", { name: /db/ }).click();
  await page.waitForURL(/\/r\/services\/calls\/db/);
  kubectl("delete", "namespace", "calls", "--wait=false");
});

story("a workload is scaled, restarted, rolled back and deleted", async (page) => {
  apply("act", deployment("web", 1, hello));
  await page.visit("/r/deployments.apps/act/web");
  await page.push("Scale");
  await page.getByLabel("Replicas").fill("2");
  await page.keyboard.press("Enter");
  await page.sees("2/2 ready");
  const restarted = () => field("act", "deployment/web", ".spec.template.metadata.annotations");
  await page.push("Restart");
  // Enter alone must not confirm.
  await page.keyboard.press("Enter");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  assert.equal(restarted(), "");
  await page.push("Restart");
  await page.push("Restart");
  await awaitField("act", "deployment/web", ".metadata.annotations.deployment\\.kubernetes\\.io/revision", "2");
  assert.match(restarted(), /restartedAt/);
  await page.push("Roll back");
  await page.locator("dialog del").getByText("restartedAt").waitFor();
  await page.push("Roll back");
  await eventually(() => assert.equal(restarted(), ""));
  // A deletion is refused if the page has not received the rollback yet.
  await page.reload();
  await page.push("Delete");
  await page.push("Delete");
  await page.sees("There are no Deployments in act.");
});

story("a drain keeps to a disruption budget", async (page) => {
  const budget = object("policy/v1", "PodDisruptionBudget", "kept", { spec: { minAvailable: 1, selector: { matchLabels: { app: "kept" } } } });
  apply("drain", deployment("kept", 1, hello, { nodeSelector: { "kubernetes.io/hostname": "a1" } }), budget);
  await awaitField("drain", "pdb/kept", ".status.currentHealthy", "1");
  await page.visit("/r/nodes/a1");
  await page.push("Cordon");
  await page.push("Uncordon");
  await eventually(async () => assert.ok((await buttons(page)).includes("Cordon")));
  await page.push("Drain");
  await page.sees("drain/kept-");
  await page.push("Drain");
  await page.sees("disruption budget");
  assert.equal(field("drain", "pods", ".items[*].spec.nodeName"), "a1");
  kubectl("-n", "drain", "delete", "pdb/kept");
  await page.sees("a1 is drained.");
  assert.equal(kubectl("get", "pods", "-A", "--field-selector=spec.nodeName=a1", "-o", "name"), "");
  await page.push("Uncordon");
  await awaitField("drain", "node/a1", ".spec.unschedulable", "");
  kubectl("delete", "namespace", "drain", "--wait=false");
});

const DEFINITION = `apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: boats.example.test}
spec:
  group: example.test
  scope: Namespaced
  names: {kind: Boat, plural: boats, shortNames: [bt]}
  versions:
    - name: v1
      served: true
      storage: true
      additionalPrinterColumns: [{name: Length, type: integer, jsonPath: .spec.length}, {name: Note, type: string, jsonPath: .spec.note}]
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
`;
const boat = (name, length) => object("example.test/v1", "Boat", name, { spec: { length } });

story("pasted YAML defines a kind, whose list is live, sorted and searched by keyboard", async (page) => {
  await page.visit("/apply?ns=harbour");
  const namespace = "apiVersion: v1\nkind: Namespace\nmetadata: {name: harbour}\n";
  await page.getByLabel("YAML").fill(`${namespace}---\n${DEFINITION}---\napiVersion: example.test/v1\nkind: Bot\nmetadata: {name: ark}\nspec: {length: 137, hull: 9007199254740993}\n`);
  await page.push("Review changes");
  await page.sees("The cluster has no kind Bot");
  assert.equal(await page.getByRole("button", { name: "Apply", exact: true }).count(), 0);
  await page.push("Back to the text");
  await rewrite(page, "kind: Bot", "kind: Boat");
  await page.sees("new, not checked");
  assert.equal(kubectl("get", "namespace/harbour", "--ignore-not-found"), "");
  await page.push("Apply");
  await page.sees("Applied 3 objects.");
  assert.match(kubectl("get", "--raw", "/apis/example.test/v1/namespaces/harbour/boats/ark"), /9007199254740993/);

  await page.keyboard.press("Control+k");
  await page.getByLabel("Find a kind").waitFor();
  await page.keyboard.type("bt\n");
  await page.sees("137");
  const owner = { apiVersion: "example.test/v1", kind: "Boat", name: "ark", uid: field("harbour", "boat/ark", ".metadata.uid") };
  apply("harbour", boat("dinghy", 3), boat("cutter", 20), object("v1", "ConfigMap", "cargo", { metadata: { ownerReferences: [owner] } }));
  const names = (expected) => eventually(async () => assert.deepEqual(await page.locator(".grid td a").allInnerTexts(), expected));
  await names(["ark", "cutter", "dinghy"]);
  await page.push("Length");
  await names(["dinghy", "cutter", "ark"]);
  await page.getByLabel("Search").fill("r");
  await eventually(() => assert.match(page.url(), /boats\.example\.test\?ns=harbour&.*q=r/));
  await page.reload();
  await names(["cutter", "ark"]);
  await page.getByLabel("Search").press("ArrowDown");
  await page.keyboard.press("ArrowDown");
  kubectl("-n", "harbour", "delete", "boat/cutter");
  await names(["ark"]);
  await page.keyboard.press("Enter");
  await page.follow("cargo");
  await page.sees("Boat ark");
});

story("a Secret stays hidden until it is requested", async (page) => {
  const leaks = async () => /correct horse|Y29ycmVjdCBob3JzZQ/.test(await page.content());
  for (const [target, text] of [["/r/secrets?ns=shop&wide=1", "database"], ["/r/secrets/shop/database?tab=yaml", "(hidden)"], ["/r/secrets/shop/database?tab=edit", "Reveal and edit"], ["/apply?ns=shop", "Review changes"]]) {
    await page.visit(target);
    await page.sees(text);
    assert.equal(await leaks(), false, target);
  }
  await page.getByLabel("YAML").fill("{apiVersion: v1, kind: Secret, metadata: {name: database}, stringData: {password: other}}");
  await page.getByLabel("Take over fields").check();
  await page.push("Review changes");
  await page.sees("(hidden, changed)");
  assert.equal(await leaks(), false);
  await page.visit("/r/secrets/shop/database");
  await page.sees("password");
  assert.equal(await leaks(), false);
  await page.push("Reveal password");
  await page.sees("correct horse");
});

story("hostile text stays text in every field that is shown", async (page) => {
  const markup = `"'><img class=injected src=x onerror=alert(1)><a class=injected href=javascript:alert(2)>`;
  const text = `${markup}\u202e\u001b[2J`;
  const metadata = { annotations: { note: text }, ownerReferences: [{ apiVersion: "x/v1", kind: text, name: text, uid: "1" }] };
  const conditions = [{ type: text, status: text, reason: text, message: text, lastTransitionTime: text }, { type: "Ready", status: "False", message: text }, null, 7];
  apply("hostile", pod("loud", shell('echo "$TEXT"; sleep 999', { env: [{ name: "TEXT", value: text }] })), pod("image", { name: "main", image: markup }));
  const involvedObject = { kind: "Pod", name: "loud", namespace: "hostile" };
  const now = new Date().toISOString().replace(/\.\d+/, "");
  apply(
    "hostile",
    object("rbac.authorization.k8s.io/v1", "Role", `${markup} ?#&a=b,c`, { metadata }),
    object("v1", "ConfigMap", "map", { metadata, data: { key: text } }),
    object("v1", "Secret", "secret", { stringData: { key: text } }),
    object("example.test/v1", "Boat", "wreck", { spec: { note: text, template: text, selector: [text] }, status: { phase: text, conditions, parents: text } }),
    object("v1", "Event", "own", { involvedObject, type: "Warning", reason: markup, message: text, lastTimestamp: now }),
    object("v1", "Event", "foreign", { involvedObject: { ...involvedObject, kind: text, name: text }, type: "Warning", message: text, lastTimestamp: now }),
  );
  // A node that does not exist cannot correct its annotation.
  apply("hostile", object("v1", "Node", "ghost"));
  kubectl("annotate", "node/ghost", `coracle.io/findings=${JSON.stringify([{ what: text, remedy: text }])}`);
  const type = async () => {
    await page.sees("/ #");
    await page.keyboard.type('echo "$TEXT" | cat -v\n');
  };
  const views = [
    ["/?ns=hostile", () => page.sees(`node ghost reports: ${markup}`)],
    ["/applications?ns=hostile"],
    ["/r/events?ns=hostile&wide=1"],
    ["/r/events/hostile/foreign"],
    ["/r/roles.rbac.authorization.k8s.io?ns=hostile"],
    ["/r/roles.rbac.authorization.k8s.io?ns=hostile", () => page.follow(/img/).then(() => page.push("Delete"))],
    ["/r/boats.example.test?ns=hostile"],
    ["/r/boats.example.test/hostile/wreck"],
    ["/r/boats.example.test/hostile/wreck?tab=yaml"],
    ["/r/configmaps/hostile/map", () => page.getByText("Show 1").click()],
    ["/r/secrets/hostile/secret", () => page.push("Reveal key")],
    ["/r/pods/hostile/image"],
    ["/r/pods/hostile/loud"],
    ["/r/pods/hostile/loud?tab=logs"],
    ["/r/pods/hostile/loud?tab=shell", type],
    ["/r/pods/hostile/loud?tab=edit", () => rewrite(page, "\nmetadata:\n", `\nmetadata:\n  annotations:\n    more: ${JSON.stringify(text)}\n`)],
    [`/r/pods?ns=hostile&q=${encodeURIComponent(text)}`],
    [`/r/${encodeURIComponent(text)}`],
  ];
  for (const [target, prepare] of views) {
    await page.visit(target);
    await prepare?.();
    await page.sees("<img class=injected src=x");
    assert.equal(await page.locator(".injected, a[href]:not([href^='/'])").count(), 0, target);
    assert.ok(!(await page.innerText("body")).includes("\u202e"), target);
  }
  kubectl("delete", "node/ghost");
  kubectl("delete", "namespace", "hostile", "--wait=false");
  await assert.rejects(page.evaluate(() => (document.body.innerHTML = "<b>markup</b>")), /TrustedHTML/);
  page.faults.pop();
});

story("a user with one namespace sees it, and is offered only what their role allows", async (_, own) => {
  kubectl("-n", "shop", "create", "rolebinding", "jane", "--clusterrole=view", "--user=jane");
  const kubeconfig = path.join(HOSTS, "jane");
  fs.writeFileSync(kubeconfig, coracle("s1", "kubeconfig", "--user", "jane"));
  const janes = own(await startDashboard("--kubeconfig", kubeconfig));
  assert.match(janes.output, /as jane:/);
  const page = own(await open(browser, janes.link));
  await page.sees("The pods of default cannot be listed");
  await page.getByLabel("Namespace").fill("shop");
  await page.keyboard.press("Enter");
  await page.sees("deployment shop/mailer");
  await page.sees(/^Not checked: .*nodes/);
  await page.getByRole("link", { name: "Pods", exact: true }).waitFor();
  assert.doesNotMatch(await page.innerText("body"), /Secrets|Nodes|Apply YAML|Backups/);
  await page.follow("As applications");
  await eventually(async () => assert.equal(await verdict(page, "mailer"), "Broken"));
  await page.follow(/^pod mailer-/);
  await page.follow("Show the log");
  await page.sees("cannot reach smtp.example.com");
  assert.deepEqual([await buttons(page), await page.locator(".tabs a").allInnerTexts()], [[], ["Details", "Application", "Logs", "Usage", "History", "YAML"]]);
  apply("shop", deployment("idle", 0, hello));
  await page.visit("/applications?ns=shop");
  await eventually(async () => assert.equal(await verdict(page, "idle"), "Partly checked"));
  await page.visit("/r/secrets?ns=shop");
  await page.sees('User "jane" cannot list resource "secrets"');
  await assertAccessible(page, "forbidden");
  kubectl("-n", "shop", "create", "role", "scale", "--verb=patch", "--resource=deployments/scale", "--resource-name=orders");
  kubectl("-n", "shop", "create", "rolebinding", "scale", "--role=scale", "--user=jane");
  await page.visit("/r/deployments.apps/shop/orders");
  await eventually(async () => assert.deepEqual(await buttons(page), ["Scale"]));
  for (const [verb, hasShell] of [["create", false], ["get", true]]) {
    kubectl("-n", "shop", "create", "role", verb, `--verb=${verb}`, "--resource=pods/exec");
    kubectl("-n", "shop", "create", "rolebinding", verb, `--role=${verb}`, "--user=jane");
    await page.visit(`/r/pods/shop/${field("shop", "pods", ".items[0].metadata.name")}`);
    await page.sees("Usage");
    assert.equal((await page.locator(".tabs a").allInnerTexts()).includes("Shell"), hasShell);
  }
});

story("a link works once, and other sites and host names are refused", async (page, own) => {
  assert.match(dashboard.output, /ssh -N -L 8642:127\.0\.0\.1:8642 \S*10\.81\.0\.1\n/);
  const link = await dashboard.nextLink();
  const first = own(await open(browser, link));
  assert.equal(new URL(first.url()).hash, "");
  const second = own(await open(browser, link));
  await second.sees("This link was already used");
  await assertAccessible(second, "a used link");
  const authorization = `Bearer ${await page.evaluate(() => localStorage.session)}`;
  const status = (headers) => new Promise((resolve) => http.get(`${dashboard.origin}/-/cluster/api`, { headers }, (response) => resolve(response.resume().statusCode)));
  const all = [{ authorization }, {}, { authorization, host: "rebound.example:8642" }, { authorization, origin: "http://127.0.0.1:8000" }];
  assert.deepEqual(await Promise.all(all.map(status)), [200, 401, 403, 403]);
  await page.push("Sign out");
  await page.sees("Sign in to Coracle");
  assert.equal(await status({ authorization }), 401);
});

story("on the network it has no rights but those of a token", async (_, own) => {
  const shared = own(await startDashboard("--bind-address", "10.81.0.1", "--port", "8643"));
  assert.equal(shared.link, "https://10.81.0.1:8643/");
  const page = own(await open(browser, `${shared.link}r/pods?ns=shop`, { ignoreHTTPSErrors: true }));
  const signIn = (token) => page.getByLabel("Token").fill(token).then(() => page.push("Sign in"));
  await signIn("wrong");
  await page.sees("The cluster does not accept this token.");
  await assertAccessible(page, "sign-in");
  kubectl("-n", "shop", "create", "rolebinding", "joe", "--clusterrole=view", "--user=joe");
  await signIn(coracle("s1", "kubeconfig", "--user", "joe"));
  await page.sees("storefront-");
  await page.visit("/r/nodes");
  await page.sees('User "joe" cannot list resource "nodes"');
  await page.visit("/r/pods?ns=shop");
  await page.sees("storefront-");
  coracle("s1", "kubeconfig", "revoke", "--user", "joe");
  await page.sees("Sign in to Coracle");
});

require("./features.cjs")(story);
require("./changes.cjs")(story);

story("every view is accessible at both widths and in both themes", async (page) => {
  await tour(page, async (name) => {
    for (const [size, colorScheme] of [["phone", "dark"], ["desktop", "light"]]) {
      await page.setViewportSize(SIZES[size]);
      await page.emulateMedia({ colorScheme });
      await assertAccessible(page, `${name}, ${size}, ${colorScheme}`);
    }
  });
});

story("it reports a lost cluster and reconnects without losing or repeating a line", async (page, own) => {
  apply("outage", pod("count", shell("i=0; while :; do i=$((i + 1)); echo $i; sleep 0.1; done"), { nodeName: "s1" }));
  await page.visit("/r/pods/outage/count?tab=logs");
  await page.sees(/^\d+ lines, following/);
  const list = own(await open(browser, await dashboard.nextLink()));
  await list.visit("/r/pods?ns=outage");
  await list.sees("Running");
  hosts("kill", "s1");
  await list.sees("is unreachable");
  await list.sees("count");
  const before = await page.locator(".log > div").count();
  hosts("start", "s1");
  await list.getByText("Disconnected").waitFor({ state: "detached" });
  await eventually(() => apply("outage", pod("later", hello)));
  await list.sees("later");
  await eventually(async () => assert.ok((await page.locator(".log > div").count()) > before + 30));
  const lines = await page.locator(".log > div").allInnerTexts();
  assert.deepEqual(lines, lines.map((_, index) => String(index + 1)));
  dashboard.stop();
  await list.sees("The dashboard does not respond");
  dashboard = await startDashboard();
  await list.sees("The session has ended.");
});
