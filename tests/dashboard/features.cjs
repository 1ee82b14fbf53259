// Stories of lists, search, an object's details and the editing of values. They run within stories.cjs, on its cluster.

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { SIZES, assertAccessible, eventually, open } = require("./browser.cjs");
const { HOSTS, apply, coracle, deployment, discard, hello, ingress, kubectl, object, pod, read, startDashboard } = require("./cluster.cjs");

const MARKUP = "<img class=injected src=x>";
const RBAC = "rbac.authorization.k8s.io/v1";
const base64 = (text) => Buffer.from(text).toString("base64");
const texts = (page, selector, expected) => eventually(async () => assert.deepEqual(await page.locator(selector).allInnerTexts(), expected));
/** Waits for a row of a table with these cells. */
const hasRow = (page, ...cells) => eventually(async () => {
  const rows = await page.locator(".plain tbody tr").evaluateAll((all) => all.map((row) => [...row.cells].map((cell) => cell.innerText.trim()).join(" | ")));
  assert.ok(rows.includes(cells.join(" | ")), rows.join("\n"));
});

async function inspect(page, name) {
  for (const [size, colorScheme] of [["phone", "dark"], ["desktop", "light"]]) {
    await page.setViewportSize(SIZES[size]);
    await page.emulateMedia({ colorScheme });
    await assertAccessible(page, `${name}, ${size}`);
  }
}

module.exports = (story) => {
  story("lists show CPU and memory and sort by them, where they are measured", async (page) => {
    await page.visit("/r/nodes");
    await eventually(async () => assert.match(await page.innerText(".grid tbody"), /s1.*\(\d+%\)\s+[\d.]+ [MG]iB \(\d+%\)/s));
    await inspect(page, "nodes");
    apply("top", ...["a", "b", "c"].map((name) => pod(name, hello, { schedulerName: "none" })));
    const measured = (name, ...usages) => ({ metadata: { name, namespace: "top" }, containers: usages.map(([cpu, memory]) => ({ usage: { cpu, memory } })) });
    let response = { json: { items: [measured("b", ["900m", "1Gi"]), measured("c", ["600000000n", "2048Ki"], ["600m", "1Mi"])] } };
    await page.route("**/metrics.k8s.io/*/namespaces/top/pods", (route) => route.fulfill(response));
    await page.clock.install();
    await page.visit("/r/pods?ns=top");
    await page.push("CPU");
    await texts(page, ".grid td a", ["c", "b", "a"]);
    assert.match(await page.innerText(".grid tbody"), /1\.2 cores\s+3 MiB.*900m\s+1 GiB.*–\s+–/s);
    await page.push("Memory");
    await texts(page, ".grid td a", ["b", "c", "a"]);
    response = { json: { items: [measured("a", ["1m", "2Gi"]), measured("c", ["1m", "1Gi"])] } };
    await page.clock.fastForward(15_000);
    await texts(page, ".grid td a", ["a", "c", "b"]);
    response = { status: 503, json: { message: "no metrics" } };
    await Promise.all([page.waitForResponse(/metrics\.k8s\.io/), page.visit("/r/pods?ns=top&sort=-CPU")]);
    await texts(page, ".grid td a", ["a", "b", "c"]);
    assert.doesNotMatch(await page.innerText("body"), /CPU|no metrics/);
    discard("top");
  });

  story("claims show their last backup", async (page) => {
    const spec = { storageClassName: "", accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Mi" } } };
    const claim = (name, annotations) => object("v1", "PersistentVolumeClaim", name, { metadata: { annotations }, spec });
    const backup = (state, time) => ({ "coracle.io/backup-state": state, "coracle.io/last-backup": time });
    const time = new Date(Date.now() - 3 * 3600_000).toISOString();
    const annotated = [backup("consistent", time), backup("failed", time), backup("incomplete"), backup(MARKUP, "1"), { "coracle.io/backup": "false" }, backup("empty"), {}];
    apply("backups", ...annotated.map((annotations, index) => claim(`data-${index}`, annotations)));
    await page.visit("/r/persistentvolumeclaims?ns=backups");
    const warnings = ["3h (failed)", "none (incomplete)", "none (unknown)"];
    await texts(page, ".grid td:nth-child(4)", ["3h", ...warnings, "off", "–", "–"]);
    await texts(page, ".grid td:nth-child(4) .warn", warnings);
    await inspect(page, "claims");
    await page.follow("data-1");
    await eventually(async () => assert.match(await page.innerText("main"), /Last backup\s+3h ago\s+Latest backup attempt\s+failed/));
    discard("backups");
  });

  story("a workload shows its environment and mounts without reading a Secret", async (page) => {
    const env = [
      { name: "GREETING", value: MARKUP },
      { name: "PASSWORD", valueFrom: { secretKeyRef: { name: "login", key: "password" } } },
      { name: "WHERE", valueFrom: { fieldRef: { fieldPath: "metadata.namespace" } } },
    ];
    const volumeMounts = [{ name: "conf", mountPath: "/etc/app.conf", subPath: "app.conf" }, { name: "data", mountPath: "/data" }];
    const volumes = [{ name: "conf", configMap: { name: "settings" } }, { name: "data", persistentVolumeClaim: { claimName: "files" } }];
    const container = { ...hello, args: ["--title", "two words"], env, envFrom: [{ prefix: "APP_", configMapRef: { name: "settings", optional: true } }], volumeMounts };
    apply("env", deployment("web", 0, container, { volumes }), pod("one", container, { volumes, schedulerName: "none" }), object("v1", "Secret", "login", { stringData: { password: "x" } }));
    const requested = [];
    page.on("request", (request) => requested.push(request.url()));
    for (const [target, where] of [["deployments.apps/env/web", "The pod's metadata.namespace"], ["pods/env/one", "env (metadata.namespace)"]]) {
      await page.visit(`/r/${target}`);
      await hasRow(page, "GREETING", MARKUP);
      await hasRow(page, "WHERE", where);
      await hasRow(page, "PASSWORD", "Secret login, key password");
      await hasRow(page, "APP_*", "Every key of ConfigMap settings (optional)");
      await hasRow(page, "/etc/app.conf (read-only)", "conf (only app.conf)", "ConfigMap settings");
      await hasRow(page, "/data", "data", "Claim files");
      await page.sees("--title 'two words'");
    }
    await inspect(page, "environment");
    assert.deepEqual(requested.filter((url) => /\/cluster\/.*secrets/.test(url)), []);
    await page.follow("login");
    await page.getByRole("button", { name: "Reveal password" }).waitFor();
    discard("env");
  });

  story("roles, network policies, Ingresses and routes show their rules", async (page) => {
    const versions = [{ name: "v1", served: true, storage: true, schema: { openAPIV3Schema: { type: "object", "x-kubernetes-preserve-unknown-fields": true } } }];
    const definition = object("apiextensions.k8s.io/v1", "CustomResourceDefinition", "httproutes.gateway.networking.k8s.io", {
      metadata: { annotations: { "api-approved.kubernetes.io": "unapproved" } },
      spec: { group: "gateway.networking.k8s.io", scope: "Namespaced", names: { kind: "HTTPRoute", plural: "httproutes" }, versions },
    });
    const from = [{ podSelector: { matchLabels: { app: "web" } }, namespaceSelector: {} }, { ipBlock: { cidr: "10.0.0.0/8", except: ["10.1.0.0/16"] } }];
    const site = ingress("site", "a.rules.example", { "/cart": ["cart", 80] });
    site.spec.tls = [{ hosts: ["*.rules.example"], secretName: "wildcard" }];
    apply(
      "rules",
      definition,
      site,
      object(RBAC, "Role", "reader", { rules: [{ apiGroups: ["", "apps"], resources: ["pods"], resourceNames: [MARKUP], verbs: ["*"] }] }),
      object(RBAC, "RoleBinding", "readers", { roleRef: { kind: "Role", name: "reader" }, subjects: [{ kind: "ServiceAccount", name: "default" }] }),
      object("networking.k8s.io/v1", "NetworkPolicy", "db", { spec: { podSelector: {}, policyTypes: ["Ingress", "Egress"], ingress: [{ from, ports: [{ port: 5432 }] }, { ports: [{ port: 80, endPort: 90 }] }] } }),
    );
    const rule = { matches: [{ path: { type: "Exact", value: "/a" }, headers: [{ name: "x", value: MARKUP }] }], backendRefs: [{ name: "old", port: 80, weight: 9 }, { name: "new", namespace: "next", port: 80 }] };
    await eventually(() => apply("rules", object("gateway.networking.k8s.io/v1", "HTTPRoute", "split", { spec: { hostnames: ["b.example"], parentRefs: [{ name: "edge" }], rules: [rule] } })));
    await page.visit("/r/roles.rbac.authorization.k8s.io/rules/reader");
    await hasRow(page, `pods (only ${MARKUP})`, "core, apps", "all (*)");
    await page.visit("/r/rolebindings.rbac.authorization.k8s.io/rules/readers");
    await hasRow(page, "default", "ServiceAccount", "rules");
    await page.visit("/r/networkpolicies.networking.k8s.io/rules/db");
    await hasRow(page, "Pods with app=web in all namespaces\n10.0.0.0/8 (except 10.1.0.0/16)", "5432/TCP");
    await hasRow(page, "Anywhere", "80–90/TCP");
    await page.sees("It denies all outgoing connections");
    await inspect(page, "policy");
    await page.visit("/r/ingresses.networking.k8s.io/rules/site");
    await hasRow(page, "a.rules.example", "/cart (Prefix)", "Service cart, port 80", "Secret wildcard");
    await page.visit("/r/httproutes.gateway.networking.k8s.io/rules/split");
    await hasRow(page, `/a (Exact) and header x=${MARKUP}`, "Service old, port 80 (weight 9)\nService new in next, port 80 (weight 1)", "");
    await inspect(page, "route");
    await page.follow("new");
    await page.sees("There is no Service new in next");
    kubectl("delete", "crd", definition.metadata.name);
    discard("rules");
  });

  story("Ctrl+K finds objects of any kind by name, and reports what it left out", async (page) => {
    apply("find", deployment("needle", 0, hello), object("v1", "ConfigMap", "a-needle"), object(RBAC, "Role", `needle${MARKUP}`));
    apply("find-more", object("v1", "Secret", "needle", { metadata: { annotations: { copy: "classified" } }, stringData: { a: "classified" } }));
    await page.route(/\/limitranges\?/, (route) => route.fulfill({ status: 500, json: {} }));
    const endless = { metadata: { continue: "more" }, items: Array.from({ length: 1000 }, (_, number) => ({ metadata: { name: `template-${number}`, namespace: "find" } })) };
    await page.route(/\/podtemplates\?/, (route) => route.fulfill({ json: endless }));
    await page.visit("/r/jobs.batch?ns=find");
    await page.sees("There are no Jobs");
    const accepted = new Set();
    page.on("request", (request) => request.url().includes("limit=1000") && accepted.add(request.headers().accept.split(";")[1]));
    await page.keyboard.press("Control+k");
    await page.keyboard.type("NEEDLE");
    await page.sees("Left out: Events; some PodTemplates, which are too many; LimitRanges, which could not be read; namespaces other than find.");
    const found = (await page.locator("#matches a").allTextContents()).filter((text) => !text.includes("ReplicaSet"));
    assert.deepEqual(found, ["needle Deployment in find", `needle${MARKUP} Role in find`, "a-needle ConfigMap in find"]);
    assert.deepEqual([...accepted], ["as=PartialObjectMetadataList"]);
    await inspect(page, "search");
    const [secrets] = await Promise.all([page.waitForResponse(/v1\/secrets\?/), page.getByRole("checkbox", { name: "All namespaces" }).check()]);
    assert.doesNotMatch(await secrets.text(), /classified/);
    await page.sees("Secret in find-more");
    await page.keyboard.press("ArrowDown");
    await page.keyboard.press("Enter");
    await page.waitForURL("**/r/secrets/find-more/needle");
    await page.getByRole("dialog").waitFor({ state: "detached" });
    await page.push("Find by name");
    await page.keyboard.type("cm eed\n");
    await page.waitForURL("**/r/configmaps/find/a-needle");
    ["find", "find-more"].forEach(discard);
  });

  story("a CronJob is run now as kubectl would, but never beside another run", async (page) => {
    const template = { spec: { restartPolicy: "Never", schedulerName: "none", containers: [hello] } };
    const jobTemplate = { metadata: { labels: { team: "a" }, annotations: { note: "b" } }, spec: { backoffLimit: 2, template } };
    const name = "n".repeat(52);
    apply("cron", object("batch/v1", "CronJob", name, { spec: { schedule: "0 0 1 1 *", suspend: true, concurrencyPolicy: "Forbid", jobTemplate } }));
    kubectl("-n", "cron", "create", "job", "theirs", `--from=cronjob/${name}`);
    await page.visit(`/r/cronjobs.batch/cron/${name}`);
    await page.push("Run now");
    await page.sees("Forbid treats it like a scheduled run");
    await inspect(page, "run");
    const suggested = await page.getByLabel("Name of the Job").inputValue();
    await page.route("**/namespaces/cron/jobs", (route) => route.fulfill({ status: 500, body: "no list of Jobs" }), { times: 1 });
    await page.push("Run");
    await page.sees("no list of Jobs");
    await page.push("Run");
    await page.sees("Job theirs has not finished");
    kubectl("-n", "cron", "patch", "job/theirs", "--patch", '{"spec": {"activeDeadlineSeconds": 1}}');
    kubectl("-n", "cron", "wait", "job/theirs", "--for=condition=Failed", "--timeout=120s");
    await page.getByLabel("Name of the Job").fill("theirs");
    await page.push("Run");
    await page.sees("already exists");
    await page.getByLabel("Name of the Job").fill(suggested);
    await page.push("Run");
    await page.waitForURL(`**/r/jobs.batch/cron/${suggested}`);
    const essence = ({ metadata: { labels, annotations, ownerReferences: [{ uid, controller }] }, spec }) => [labels, { ...annotations, "coracle.io/counts-as-active": "true" }, uid, controller, spec.backoffLimit, spec.template.spec];
    assert.deepEqual(essence(read("cron", `job/${suggested}`)), essence(read("cron", "job/theirs")));
    await eventually(() => assert.deepEqual(read("cron", `cronjob/${name}`).status.active?.map(({ name }) => name), [suggested]));
    discard("cron");
  });

  story("several rows are restarted and deleted, with a result for each", async (page) => {
    const idle = (name) => deployment(name, 0, hello);
    apply("bulk", ...["a", "b", "c", "d", "e"].map(idle));
    kubectl("-n", "bulk", "rollout", "pause", "deployment/b");
    await page.visit("/r/deployments.apps?ns=bulk");
    await page.getByLabel("Select e").waitFor();
    await page.getByLabel("Search").press("ArrowDown");
    for (const key of ["Space", "ArrowDown", "Shift+ArrowDown"]) await page.keyboard.press(key);
    await page.sees("3 selected");
    await inspect(page, "selection");
    await page.keyboard.press("r");
    await page.getByRole("dialog").getByRole("button", { name: "Restart" }).click();
    await page.sees("Restarted 2 of 3 Deployments.");
    await hasRow(page, "bulk/b", "Its rollout is paused; resume it first.");
    await hasRow(page, "bulk/c", "Restarting");
    await inspect(page, "results");
    assert.deepEqual(read("bulk", "deployments").items.filter(({ spec }) => spec.template.metadata.annotations).map(({ metadata }) => metadata.name), ["a", "c"]);
    await page.push("Close");
    await page.sees("1 selected");
    await page.getByLabel("Select c").click();
    await page.getByLabel("Select e").click({ modifiers: ["Shift"] });
    await page.getByLabel("Search").fill("no such row");
    await page.sees("4 selected, 4 hidden by the search");
    await page.push("Delete");
    await texts(page, "dialog td:first-child", ["bulk/b", "bulk/c", "bulk/d", "bulk/e"]);
    kubectl("-n", "bulk", "delete", "deployment/d", "deployment/e");
    apply("bulk", idle("d"));
    await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
    await page.sees("Deleted 3 of 4 Deployments.");
    await hasRow(page, "bulk/d", "Another object has taken its name, and was left as it is.");
    await hasRow(page, "bulk/e", "Already deleted");
    assert.deepEqual(await page.locator("dialog button").allInnerTexts(), ["Close"]);
    assert.deepEqual(read("bulk", "deployments").items.map(({ metadata }) => metadata.name), ["a", "d"]);

    apply("bulk", ...Array.from({ length: 11 }, (_, number) => object("v1", "Secret", `many-${number}`)));
    let release;
    const released = new Promise((resolve) => (release = resolve));
    await page.route("**/secrets/many-*", (route) => released.then(() => route.continue()));
    await page.visit("/r/secrets?ns=bulk");
    await page.getByLabel("Select many-10").waitFor();
    await page.getByLabel("Select all").check();
    await page.keyboard.press("Delete");
    await page.getByLabel("to confirm").fill("delete 11 secrets");
    await page.keyboard.press("Enter");
    for (const text of ["", "delete 11 secrets"]) await page.getByLabel("to confirm").fill(text);
    assert.ok(await page.getByRole("dialog").getByRole("button", { name: "Delete" }).isDisabled());
    release();
    await page.sees("Deleted 11 Secrets.");

    await page.visit("/r/namespaces?q=bulk");
    await page.getByLabel("Select bulk").waitFor();
    await page.getByLabel("Select all").check();
    await page.keyboard.press("Delete");
    await page.getByLabel("to confirm").fill("delete 1 namespace");
    await page.keyboard.press("Enter");
    await page.sees("Deleted 1 Namespace.");
    await hasRow(page, "bulk", "Terminating");
  });

  story("the files of a ConfigMap are edited as text, and keep their line endings", async (page) => {
    const data = { "dos.ini": "a=1\r\nb=2\r\n", mixed: "one\r\ntwo\nthree\rfour\n", Makefile: "all:\n\techo 🙂 \nend\n", same: "x\r\n", old: "1", shared: "first" };
    apply("files", object("v1", "ConfigMap", "app", { data, binaryData: { blob: "/wA=" } }), object("v1", "ConfigMap", "fixed", { data, immutable: true }));
    await page.visit("/r/configmaps/files/fixed?tab=data");
    await page.sees("This ConfigMap is immutable.");
    await page.visit("/r/configmaps/files/app");
    await page.follow("Edit data");
    await page.sees("2 B of binary data");
    for (const [key, text] of [["dos.ini", "a=1\nb=3\nc=4\n"], ["mixed", "zero\none\ntwo\nthree\nfour\nfive\n"], ["Makefile", `all:\n\techo 🙂 \n${MARKUP}\n`], ["shared", "mine"]]) await page.getByLabel(`Value of ${key}`).fill(text);
    await page.push("Remove old");
    await page.push("Add a key");
    await page.getByLabel("Value of the new key").fill("new");
    for (const [key, refusal] of [["a/b", "is not valid"], ["blob", "exists already"]]) {
      await page.getByLabel("Name of the new key").fill(key);
      await page.push("Review changes");
      await page.sees(`The key “${key}” ${refusal}`);
    }
    await page.getByLabel("Name of the new key").fill("__proto__");
    await inspect(page, "data");
    await page.keyboard.press("Control+Enter");
    await texts(page, ".diff del", ["- end", "- b=2", "- 1", "- first"]);
    kubectl("-n", "files", "patch", "configmap/app", "-p", JSON.stringify({ data: { shared: "theirs", other: "kept" } }));
    await page.push("Apply");
    await page.sees("has changed since the review");
    await page.push("Back to the text");
    await page.push("Review changes");
    await page.sees("data.shared has changed since you opened the editor");
    await inspect(page, "data review");
    await page.push("Apply");
    await page.sees("Saved app.");
    const saved = read("files", "configmap/app");
    const expected = { "dos.ini": "a=1\r\nb=3\r\nc=4\r\n", mixed: "zero\none\r\ntwo\nthree\rfour\nfive\n", Makefile: `all:\n\techo 🙂 \n${MARKUP}\n`, same: "x\r\n", shared: "mine", other: "kept", ["__proto__"]: "new" };
    assert.deepEqual([saved.data, saved.binaryData], [expected, { blob: "/wA=" }]);
    discard("files");
  });

  story("a Secret's values are edited as text, and those that were not revealed stay hidden", async (page) => {
    const hidden = { password: "classified-1", token: "classified-2", unused: "classified-3" };
    apply("values", object("v1", "Secret", "login", { stringData: { ...hidden, user: "\ufeffjörg" }, data: { key: "/wA=" } }));
    const assertHidden = async () => {
      const shown = (await page.content()) + (await page.locator("textarea").evaluateAll((all) => all.map(({ value }) => value)));
      assert.doesNotMatch(shown, new RegExp(`classified|${base64("classified").slice(0, 12)}`));
    };
    await page.visit("/r/secrets/values/login?tab=data");
    await page.push("Reveal user");
    await page.getByLabel("Value of user").press("Control+End");
    await page.keyboard.type("é");
    await page.push("Replace token");
    await page.push("Replace password");
    await page.keyboard.type("fresh\n");
    await page.sees("Ends with a line break");
    await page.keyboard.press("Backspace");
    await page.push("Remove unused");
    await assertHidden();
    await inspect(page, "secret");
    await page.push("Review changes");
    await texts(page, ".diff ins", ["+ fresh", "+ \ufeffjörgé"]);
    kubectl("-n", "values", "patch", "secret/login", "-p", JSON.stringify({ stringData: { password: "classified-4" } }));
    await page.push("Apply");
    await page.sees("has changed since the review");
    await page.push("Back to the text");
    await page.push("Review changes");
    await page.sees("data.password has changed");
    await assertHidden();
    await page.push("Apply");
    await page.sees("Saved login.");
    assert.deepEqual(read("values", "secret/login").data, { password: base64("fresh"), token: base64(hidden.token), user: base64("\ufeffjörgé"), key: "/wA=" });
    discard("values");
  });

  story("a drain promises no replacement for a pod that cannot leave its node", async (page) => {
    const claim = object("v1", "PersistentVolumeClaim", "data", { spec: { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Mi" } } } });
    apply("pinned", claim, deployment("db", 1, hello, { volumes: [{ name: "data", persistentVolumeClaim: { claimName: "data" } }] }));
    await eventually(() => assert.ok(read("pinned", "pods").items[0].spec.nodeName));
    const { nodeName } = read("pinned", "pods").items[0].spec;
    apply("pinned", deployment("free", 1, hello), deployment("picky", 1, hello, { nodeSelector: { "kubernetes.io/hostname": nodeName } }));
    const pods = await eventually(() => {
      const { items } = read("pinned", "pods");
      assert.equal(items.filter(({ spec }) => spec.nodeName).length, 3);
      return items.map(({ metadata, spec }) => ({ name: `pinned/${metadata.name}`, node: spec.nodeName }));
    });
    const [db, free, picky] = pods;
    const confirm = (node) => page.visit(`/r/nodes/${node}`).then(() => page.push("Drain"));
    await confirm(db.node);
    await hasRow(page, db.name, "The volume of claim data is only on this node, so its replacement stays Pending until the node is uncordoned.");
    await hasRow(page, picky.name, "Its node selector or affinity allows no other node, so its replacement stays Pending until the node is uncordoned.");
    await inspect(page, "drain");
    await page.route("**/persistentvolumes/*", (route) => route.fulfill({ status: 403, json: {} }));
    await confirm(db.node);
    await hasRow(page, db.name, "Whether it can run elsewhere depends on the volume of claim data, which could not be checked.");
    await confirm(free.node);
    await hasRow(page, free.name, "Its controller replaces it.");
    const other = (spec, status = "True") => ({ metadata: { name: "other" }, spec, status: { conditions: [{ type: "Ready", status }] } });
    const [cordoned, tainted] = [other({ unschedulable: true }), other({ taints: [{ key: "gpu", effect: "NoSchedule" }] })];
    for (const [items, cause] of [
      [[cordoned, other({}, "Unknown")], "Every other node is cordoned or not ready"],
      [[tainted], "Every other node has a taint that it does not tolerate"],
      [[cordoned, tainted], "No other node is ready, uncordoned and also suits its volumes, node selector and tolerations"],
    ]) {
      await page.route(/\/nodes\?limit=5000/, (route) => route.fulfill({ json: { items } }));
      await confirm(free.node);
      await hasRow(page, free.name, `${cause}, so its replacement stays Pending until the node is uncordoned.`);
    }
    discard("pinned");
  });

  story("a reader is offered no selection, run or editor, and searches what their role allows", async (admin, own) => {
    const jobTemplate = { spec: { template: { spec: { restartPolicy: "Never", containers: [hello] } } } };
    apply(
      "reader",
      object(RBAC, "Role", "read", { rules: [{ apiGroups: ["", "batch"], resources: ["pods", "configmaps", "cronjobs"], verbs: ["get", "list", "watch"] }] }),
      object(RBAC, "RoleBinding", "read", { roleRef: { kind: "Role", name: "read" }, subjects: [{ kind: "User", name: "rita" }] }),
      object("batch/v1", "CronJob", "report", { spec: { schedule: "0 0 1 1 *", jobTemplate } }),
      ...["ConfigMap", "Secret"].map((kind) => object("v1", kind, "report")),
      pod("waiting", hello, { schedulerName: "none" }),
    );
    const kubeconfig = path.join(HOSTS, "rita");
    fs.writeFileSync(kubeconfig, coracle("s1", "kubeconfig", "--user", "rita"));
    const page = own(await open(admin.context().browser(), own(await startDashboard("--kubeconfig", kubeconfig)).link));
    await page.visit("/r/pods?ns=reader");
    await page.sees("waiting");
    await page.keyboard.press("Control+k");
    await page.keyboard.type("report");
    await page.sees(/Left out: Events; \d+ kinds that you may not list; namespaces other than reader\./);
    assert.deepEqual(await page.locator("#matches a").allTextContents(), ["report CronJob in reader", "report ConfigMap in reader"]);
    assert.deepEqual(await page.locator(".grid th").allInnerTexts(), ["Name", "Ready", "Status", "Restarts", "Age"]);
    await page.keyboard.press("Enter");
    await page.sees("Container hello");
    assert.deepEqual(await page.locator(".heading button").allInnerTexts(), []);
    await page.visit("/r/configmaps/reader/report?tab=data");
    await page.sees("Your roles do not allow");
    discard("reader");
  });
};
