// Stories in which the cluster, the connection or the session changes between a review and its confirmation. They run within stories.cjs.

const assert = require("node:assert/strict");
const { assertAccessible, eventually, open } = require("./browser.cjs");
const { apply, coracle, deployment, discard, hello, kubectl, object, pod, read, shell, startDashboard } = require("./cluster.cjs");

const CHANGED = "has changed since the review";
const REPLACED = "Another object has taken its name";
const UNKNOWN = "The outcome is unknown";

const names = (namespace, kind) => read(namespace, kind).items.map(({ metadata }) => metadata.name);
const map = (name, data, metadata) => object("v1", "ConfigMap", name, { data, metadata });
const secret = (name, password) => object("v1", "Secret", name, { stringData: { password } });
const idle = (name) => deployment(name, 0, hello, { schedulerName: "none" });
const confirm = (page, name) => page.getByRole("dialog").getByRole("button", { name, exact: true }).click();
const offer = (page, name) => page.locator(".heading").getByRole("button", { name, exact: true });
/** Opens the dialog of an action on a freshly loaded page. */
async function begin(page, target, name) {
  await page.visit(target);
  await offer(page, name).click();
  await page.getByRole("dialog").waitFor();
}

async function paste(page, ...objects) {
  await page.getByLabel("YAML").fill(objects.map((one) => JSON.stringify(one)).join("\n---\n"));
  await page.push("Review changes");
  await page.sees("Result of the dry run");
}

function recreate(namespace, replacement) {
  kubectl("-n", namespace, "delete", replacement.kind, replacement.metadata.name);
  apply(namespace, replacement);
}

/** Passes the next request that changes the cluster to `handle`, in place of the cluster. */
async function interceptWrite(page, handle) {
  let isUsed = false;
  await page.route("**/-/cluster/**", (route) => {
    if (isUsed || route.request().method() === "GET" || /reviews$|dryRun/.test(route.request().url())) return route.fallback();
    isUsed = true;
    return handle(route);
  });
}

/** Delays requests until the returned function is called. */
async function hold(page, url) {
  let release;
  const released = new Promise((resolve) => (release = resolve));
  await page.route(url, (route) => released.then(() => route.continue()));
  return release;
}

const loseResponse = (page) => interceptWrite(page, (route) => route.fetch().then(() => route.abort()));
/** Runs `work` after the page's last check, just before its request reaches the cluster. */
const overtake = (page, work) => interceptWrite(page, (route) => Promise.resolve(work()).then(() => route.continue()));

/** A node without a machine, so that a drain disturbs no other story. Its pods stay Pending, and an eviction removes them at once. */
function spareNode(name, ...objects) {
  apply(name, object("v1", "Node", name), ...objects);
  return () => kubectl("delete", `node/${name}`, `namespace/${name}`, "--wait=false");
}
const placed = (nodeName) => ({ nodeName, tolerations: [{ operator: "Exists" }] });

module.exports = (story) => {
  story("a drain evicts only the pods that it listed", async (page) => {
    const remove = spareNode("listed", deployment("bound", 1, hello, placed("listed")));
    await eventually(() => assert.equal(names("listed", "pods").length, 1));
    const [first] = names("listed", "pods");
    await begin(page, "/r/nodes/listed", "Drain");
    await page.sees(`listed/${first}`);
    apply("listed", pod("late", hello, placed("listed")));
    const evicted = new Set();
    page.on("request", (request) => request.url().endsWith("/eviction") && evicted.add(request.postDataJSON().metadata.name));
    await confirm(page, "Drain");
    await page.sees("listed is cordoned, but still has");
    assert.deepEqual([...evicted], [first]);
    assert.ok(names("listed", "pods").includes("late"));
    remove();
  });

  story("a drain ends when its node is uncordoned", async (page) => {
    const remove = spareNode("lifted", pod("kept", hello, placed("lifted")));
    let isBlocked = true;
    await page.route("**/eviction", (route) => {
      if (!isBlocked) return route.continue();
      isBlocked = false;
      kubectl("uncordon", "lifted");
      apply("lifted", pod("new", hello, placed("lifted")));
      return route.fulfill({ status: 429, json: { message: "a disruption budget" } });
    });
    await begin(page, "/r/nodes/lifted", "Drain");
    await confirm(page, "Drain");
    await page.sees("The drain has stopped, because lifted was uncordoned");
    assert.deepEqual(names("lifted", "pods"), ["kept", "new"]);
    assert.deepEqual(await page.locator("dialog button").allInnerTexts(), ["Close"]);
    remove();
  });

  story("a paste leaves an object alone that was created after its review", async (page) => {
    apply("taken");
    await page.visit("/apply?ns=taken");
    await page.getByLabel("Take over fields").check();
    await paste(page, map("first"), secret("login", "mine"));
    apply("taken", secret("login", "theirs"));
    await page.push("Apply");
    await page.sees(/created after the review called it new.*Nothing was applied/s);
    assert.ok(!names("taken", "configmaps").includes("first"));
    await page.push("Back to the text");
    await paste(page, secret("raced", "mine"));
    await overtake(page, () => apply("taken", secret("raced", "theirs")));
    await page.push("Apply");
    await page.sees("Secret raced: It was created after the review");
    assert.deepEqual(read("taken", "secrets").items.map(({ data }) => atob(data.password)), ["theirs", "theirs"]);
    discard("taken");
  });

  story("a paste overwrites only the values that were reviewed, even hidden ones", async (page) => {
    apply("hidden", secret("login", "first"));
    await page.visit("/apply?ns=hidden");
    await page.getByLabel("Take over fields").check();
    await paste(page, secret("login", "mine"));
    await overtake(page, () => apply("hidden", secret("login", "second")));
    await page.push("Apply");
    await page.sees(CHANGED);
    assert.equal(atob(read("hidden", "secret/login").data.password), "second");
    await page.push("Back to the text");
    await paste(page, secret("login", "mine"));
    await overtake(page, () => kubectl("-n", "hidden", "label", "secret/login", "team=a"));
    await page.push("Apply");
    await page.sees("Applied 1 object.");
    assert.equal(atob(read("hidden", "secret/login").data.password), "mine");
    await page.visit("/apply?ns=hidden");
    await paste(page, secret("login", "again"));
    kubectl("-n", "hidden", "delete", "secret/login");
    await page.push("Apply");
    await page.sees("It was deleted.");
    assert.deepEqual(names("hidden", "secrets"), []);
    discard("hidden");
  });

  story("a rollback removes only what its diff shows", async (page) => {
    apply("undo", idle("web"));
    const revised = (count) => eventually(() => assert.equal(names("undo", "replicasets").length, count));
    await revised(1);
    kubectl("-n", "undo", "set", "env", "deployment/web", "SHOWN=1");
    await revised(2);
    const release = await hold(page, "**/-/diff");
    await begin(page, "/r/deployments.apps/undo/web", "Roll back");
    const isOffered = await page.getByRole("dialog").getByRole("button", { name: "Roll back" }).isEnabled();
    release();
    await page.sees("name: SHOWN");
    kubectl("-n", "undo", "set", "env", "deployment/web", "LATER=1");
    await confirm(page, "Roll back");
    await page.sees(CHANGED);
    const variables = () => read("undo", "deployment/web").spec.template.spec.containers[0].env?.length;
    assert.equal(variables(), 2);
    assert.equal(isOffered, false, "the confirmation waits for the diff");
    await page.sees("name: LATER");
    await confirm(page, "Roll back");
    await page.sees("Rolling web back to revision 1.");
    assert.equal(variables(), undefined);
    discard("undo");
  });

  const jobTemplate = { spec: { template: { spec: { restartPolicy: "Never", schedulerName: "none", containers: [hello] } } } };
  const cronJob = object("batch/v1", "CronJob", "web", { spec: { schedule: "0 0 1 1 *", jobTemplate } });
  for (const [action, verb, subject, change] of [
    ["Scale", "Scale", idle("web"), ["scale", "deployment/web", "--replicas=2"]],
    ["Restart", "Restart", idle("web"), ["patch", "deployment/web", "-p", '{"spec": {"strategy": {"type": "Recreate", "rollingUpdate": null}}}']],
    ["Delete", "Delete", idle("web"), ["set", "env", "deployment/web", "NEEDED=1"]],
    ["Run now", "Run", cronJob, ["set", "image", "cronjob/web", "*=other"]],
  ]) {
    story(`${action} is refused for an object that has changed or was replaced, but not for a new annotation`, async (page) => {
      const namespace = `stale-${verb.toLowerCase()}`;
      const target = `/r/${subject === cronJob ? "cronjobs.batch" : "deployments.apps"}/${namespace}/web`;
      const state = () => [read(namespace, `${subject.kind}/web`).spec, names(namespace, "jobs")];
      apply(namespace, subject);
      for (const [interfere, refusal] of [[() => kubectl("-n", namespace, ...change), CHANGED], [() => recreate(namespace, subject), REPLACED]]) {
        await begin(page, target, action);
        interfere();
        const before = state();
        await confirm(page, verb);
        await page.sees(refusal);
        assert.deepEqual(state(), before);
      }
      await begin(page, target, action);
      kubectl("-n", namespace, "annotate", `${subject.kind}/web`, "note=a");
      await confirm(page, verb);
      await page.sees(/^(Scaled web|Restarting web|Deleted Deployment web|Created Job web)/);
      discard(namespace);
    });
  }

  story("a search matches labels as kubectl does", async (page) => {
    const labelled = { a: { app: "web", tier: "1" }, b: { app: "web-admin", tier: "2" }, c: { app: "Web" }, d: { myapp: "web" }, e: { app: "", tier: "" }, f: { tier: "1.5" }, g: { tier: "0" } };
    apply("labels", ...Object.entries(labelled).map(([name, labels]) => object("v1", "Secret", name, { metadata: { labels } })));
    await page.visit("/r/secrets?ns=labels");
    await page.getByLabel("Select g").waitFor();
    const found = (search) => page.getByLabel("Search").fill(search).then(() => page.locator(".grid td a").allTextContents());
    for (const selector of ["app=web", "app==web", "app = web", "app=we", "app=", "app!=web", "app=web,tier=2", "app, tier!=1", "app in (web, Web)", "app notin (web),!myapp", "myapp", "tier>1", "tier<1"]) {
      assert.deepEqual(await found(selector), kubectl("-n", "labels", "get", "secrets", "-l", selector, "-o", "jsonpath={.items[*].metadata.name}").split(" ").filter(Boolean), selector);
    }
    assert.deepEqual(await found("opaq tier=2"), ["b"]);
    assert.deepEqual(await found("app=web*"), []);
    discard("labels");
  });

  story("selected rows are deleted only while they are unchanged and the search still finds them", async (page) => {
    apply("rows", ...["a", "b", "c"].map((name) => map(name, {}, { labels: { use: "none" } })));
    await page.visit("/r/configmaps?ns=rows&q=use%3Dnone");
    await page.getByLabel("Select c").waitFor();
    await page.getByLabel("Select all").check();
    await page.push("Delete");
    kubectl("-n", "rows", "label", "--overwrite", "configmap/a", "use=production");
    kubectl("-n", "rows", "patch", "configmap/b", "--patch", '{"data": {"key": "new"}}');
    await confirm(page, "Delete");
    await page.sees("Deleted 1 of 3 ConfigMaps.");
    assert.deepEqual(names("rows", "configmaps").filter((name) => name.length === 1), ["a", "b"]);
    discard("rows");
  });

  story("a Lease or an Event is deleted although it was renewed, but not a Lease with a new holder", async (page) => {
    const lease = (name) => object("coordination.k8s.io/v1", "Lease", name, { spec: { holderIdentity: "a" } });
    apply("renewed", lease("lock"), lease("row"), lease("taken"), object("v1", "Event", "again", { involvedObject: { namespace: "renewed" }, count: 1 }));
    const renewal = { spec: { renewTime: "2030-01-01T00:00:00.000000Z" } };
    const change = (name, changes) => kubectl("-n", "renewed", "patch", name, "--type=merge", "--patch", JSON.stringify(changes));
    for (const [id, name, changes, outcome] of [
      ["leases.coordination.k8s.io", "lock", { spec: { holderIdentity: "b" } }, CHANGED],
      ["leases.coordination.k8s.io", "lock", renewal, "Deleted Lease lock."],
      ["events", "again", { count: 2 }, "Deleted Event again."],
    ]) {
      await begin(page, `/r/${id}/renewed/${name}`, "Delete");
      change(`${id}/${name}`, changes);
      await confirm(page, "Delete");
      await page.sees(outcome);
    }
    await page.visit("/r/leases.coordination.k8s.io?ns=renewed");
    for (const name of ["row", "taken"]) await page.getByLabel(`Select ${name}`).check();
    await page.push("Delete");
    change("lease/row", renewal);
    change("lease/taken", { spec: { holderIdentity: "b" } });
    await confirm(page, "Delete");
    await page.sees("Deleted 1 of 2 Leases.");
    assert.deepEqual(names("renewed", "leases,events"), ["taken"]);
    discard("renewed");
  });

  story("a lost response is reported as unknown, and a repetition changes nothing more", async (page) => {
    apply("lost", idle("one"), idle("row"));
    await begin(page, "/r/deployments.apps/lost/one", "Restart");
    await loseResponse(page);
    await confirm(page, "Restart");
    await page.sees(UNKNOWN);
    await confirm(page, "Restart");
    await page.sees(CHANGED);

    await page.visit("/r/deployments.apps?ns=lost");
    await page.getByLabel("Select row").check();
    await page.push("Restart");
    await interceptWrite(page, (route) => route.fetch().then(() => route.fulfill({ status: 504, json: { message: "timed out" } })));
    await confirm(page, "Restart");
    await page.sees("The outcome for 1 is unknown.");
    await confirm(page, "Restart");
    await page.sees(CHANGED);
    assert.deepEqual(read("lost", "deployments").items.map(({ metadata }) => metadata.generation), [2, 2]);

    await page.visit("/apply?ns=lost");
    await paste(page, { apiVersion: "v1", kind: "Secret", metadata: { generateName: "once-" } });
    await loseResponse(page);
    await page.push("Apply");
    await page.sees(UNKNOWN);
    assert.doesNotMatch(await page.innerText("main"), /Nothing was applied/);
    await page.push("Apply");
    await page.sees("created after the review");
    assert.equal(names("lost", "secrets").length, 1);
    discard("lost");
  });

  story("a double click or a held key acts once", async (page) => {
    const remove = spareNode("twice", idle("web"), cronJob);
    const writes = [];
    page.on("request", (request) => /fieldManager|\/nodes\/twice$/.test(request.url()) && request.method() !== "GET" && !request.url().includes("dryRun") && writes.push(request.url()));
    /** The second click comes after the page has put `next` under the pointer. */
    const clickTwice = async (first, next) => {
      await first.click();
      await next.hover();
      await page.mouse.down({ clickCount: 2 });
      await page.mouse.up({ clickCount: 2 });
    };
    await page.visit("/r/nodes/twice");
    await clickTwice(offer(page, "Cordon"), offer(page, "Uncordon"));
    await page.visit("/apply?ns=twice");
    await page.getByLabel("YAML").fill(JSON.stringify(map("unread")));
    await clickTwice(page.getByRole("button", { name: "Review changes" }), page.getByRole("button", { name: "Apply", exact: true }));
    await page.push("Back to the text");

    await page.visit("/r/cronjobs.batch/twice/web");
    await offer(page, "Run now").focus();
    await page.keyboard.down("Enter");
    await page.getByRole("dialog").waitFor();
    await page.keyboard.down("Enter");
    await page.keyboard.up("Enter");
    await confirm(page, "Cancel");

    const release = await hold(page, "**/web/scale");
    await page.visit("/r/deployments.apps/twice/web");
    for (let count = 0; count < 2; count++) await offer(page, "Scale").click();
    release();
    await confirm(page, "Cancel");
    await page.getByRole("dialog").waitFor({ state: "detached" });
    assert.equal(writes.length, 1, writes.join());
    assert.equal(read("twice", "node/twice").spec.unschedulable, true);
    remove();
  });

  story("typed text survives an object that is created again", async (page) => {
    apply("again", map("app", { mine: "old" }));
    for (const [tab, label, change] of [["data", "Value of mine", () => "typed"], ["edit", "YAML", (text) => text.replace("mine: typed", "mine: edited")]]) {
      await page.visit(`/r/configmaps/again/app?tab=${tab}`);
      const text = change(await page.getByLabel(label).inputValue());
      await page.getByLabel(label).fill(text);
      await page.push("Review changes");
      await page.sees("Result of the dry run");
      recreate("again", map("app", { mine: "old", theirs: tab }));
      await page.sees("was deleted and created again after you opened this tab");
      await page.push("Apply");
      await page.sees(REPLACED);
      await page.push("Back to the text");
      assert.equal(await page.getByLabel(label).inputValue(), text);
      await page.push("Review changes");
      await page.sees("Your changes apply to the new one.");
      await page.push("Apply");
      await page.sees("Saved app.");
    }
    assert.deepEqual(read("again", "configmap/app").data, { mine: "edited", theirs: "edit" });
    discard("again");
  });

  story("typed text survives an ended session, and is reviewed again in the next", async (admin, own) => {
    apply("ended", map("app", { key: "old" }));
    const first = own(await startDashboard("--port", "8644"));
    const page = own(await open(admin.context().browser(), first.link));
    await page.visit("/r/configmaps/ended/app?tab=data");
    await page.getByLabel("Value of key").fill("typed");
    await page.push("Review changes");
    await page.sees("Result of the dry run");
    await page.evaluate(() => fetch("/-/session", { method: "DELETE", headers: { authorization: `Bearer ${localStorage.session}` } }));
    await page.sees("Your text is kept here");
    await assertAccessible(page, "an ended session");
    await (await page.context().newPage()).goto(await first.nextLink());
    await page.bringToFront();
    await page.getByText("Your text is kept here").waitFor({ state: "detached" });
    await page.push("Review changes");
    await page.push("Apply");
    await page.sees("Saved app.");
    assert.equal(read("ended", "configmap/app").data.key, "typed");
    kubectl("-n", "ended", "label", "configmap/app", "watched=again");
    await page.sees("watched=again");

    const shared = own(await startDashboard("--bind-address", "10.81.0.1", "--port", "8645"));
    const remote = own(await open(admin.context().browser(), `${shared.link}apply?ns=other`, { ignoreHTTPSErrors: true }));
    kubectl("-n", "ended", "create", "rolebinding", "editors", "--clusterrole=edit", "--user=eve", "--user=eli");
    const signIn = (user) => remote.getByLabel("Token").fill(coracle("s1", "kubeconfig", "--user", user)).then(() => remote.push("Sign in"));
    await signIn("eve");
    await paste(remote, map("pasted", {}, { namespace: "ended" }));
    coracle("s1", "kubeconfig", "revoke", "--user", "eve");
    await remote.push("Apply");
    await remote.sees("Your text is kept here");
    await remote.getByLabel("Namespace").fill("ended");
    await remote.keyboard.press("Enter");
    await remote.sees("Objects without a namespace go to ended.");
    await signIn("eli");
    await remote.sees(/^eli$/);
    await remote.push("Review changes");
    await remote.push("Apply");
    await remote.sees("Applied 1 object.");
    discard("ended");
  });

  story("a paste goes to the namespace that the picker shows", async (page) => {
    apply("picked");
    await page.visit("/apply");
    await page.getByLabel("YAML").waitFor();
    const picker = page.getByRole("combobox", { name: "Namespace" });
    const shownAtFirst = await picker.inputValue();
    await paste(page, secret("here", "a"));
    page.removeAllListeners("dialog").on("dialog", (dialog) => dialog.dismiss());
    await picker.selectOption("picked");
    await page.sees("Objects without a namespace go to picked.");
    assert.equal(shownAtFirst, "default");
    await page.push("Review changes");
    await page.push("Apply");
    await page.waitForURL("**/r/secrets/picked/here");
    await page.follow("Edit data");
    await page.push("Remove password");
    await picker.selectOption("default");
    assert.equal(await picker.inputValue(), "picked", "the user chose to stay");
    discard("picked");
  });

  story("a paste that creates its namespace is checked before anything is applied", async (page) => {
    const namespace = object("v1", "Namespace", "fresh");
    const versions = [{ name: "v1", served: true, storage: true, schema: { openAPIV3Schema: { type: "object" } } }];
    const spec = { group: "example.test", scope: "Namespaced", names: { kind: "Raft", plural: "rafts" }, versions };
    const definition = object("apiextensions.k8s.io/v1", "CustomResourceDefinition", "rafts.example.test", { spec });
    await page.visit("/apply?ns=fresh");
    for (const [objects, refusal] of [
      [[{ ...idle("web"), spec: { ...idle("web").spec, replica: 1 } }], 'unknown field "spec.replica"'],
      [[definition, object("example.test/v2", "Raft", "one")], "does not serve example.test/v2"],
      [[map("Upper")], "RFC 1123"],
      [[map("app"), map("app")], "The text has this object twice."],
    ]) {
      await paste(page, namespace, ...objects);
      assert.equal(await page.getByRole("button", { name: "Apply", exact: true }).count(), 0, refusal);
      await page.sees(refusal);
      await page.push("Back to the text");
    }
    await paste(page, namespace, idle("web"), object("v1", "ServiceAccount", "default", { imagePullSecrets: [{ name: "registry" }] }));
    await page.sees("new, partly checked; goes to fresh");
    assert.equal(kubectl("get", "namespace/fresh", "deployment/web", "--ignore-not-found"), "");
    await page.push("Apply");
    await page.sees("Applied 3 objects.");
    assert.deepEqual(read("fresh", "serviceaccount/default").imagePullSecrets, [{ name: "registry" }]);
    discard("fresh");
  });

  story("a policy of the namespace default does not refuse a paste that creates another", async (page) => {
    const group = "admissionregistration.k8s.io/v1";
    const matchConstraints = {
      namespaceSelector: { matchLabels: { "kubernetes.io/metadata.name": "default" } },
      resourceRules: [{ apiGroups: [""], apiVersions: ["v1"], operations: ["CREATE"], resources: ["configmaps"], resourceNames: ["banned"] }],
    };
    apply(
      "default",
      object(group, "ValidatingAdmissionPolicy", "ban", { spec: { matchConstraints, validations: [{ expression: "false" }] } }),
      object(group, "ValidatingAdmissionPolicyBinding", "ban", { spec: { policyName: "ban", validationActions: ["Deny"] } }),
    );
    await eventually(() => assert.throws(() => kubectl("-n", "default", "create", "configmap", "banned", "--dry-run=server"), /denied/));
    await page.visit("/apply?ns=allowed");
    await paste(page, object("v1", "Namespace", "allowed"), map("banned"));
    await page.sees(/They may refuse it, as those of default do: .*denied/);
    await page.push("Apply");
    await page.sees("Applied 2 objects.");
    kubectl("delete", "validatingadmissionpolicybinding/ban", "validatingadmissionpolicy/ban");
    discard("allowed");
  });

  story("a browser that rounds a large integer does not write it", async (page) => {
    await page.addInitScript(() => delete JSON.rawJSON);
    await page.visit("/apply");
    await page.getByLabel("YAML").fill("{apiVersion: batch/v1, kind: Job, metadata: {name: big}, spec: {activeDeadlineSeconds: 9007199254740993}}");
    await page.push("Review changes");
    await page.sees("This browser would round the value of activeDeadlineSeconds");
  });

  story("a shell does not move to a pod that has taken the name of its own", async (page) => {
    const box = pod("box", shell("sleep 999"));
    apply("moved", box);
    let shells = 0;
    page.on("websocket", (socket) => socket.url().includes("/shell") && shells++);
    await page.visit("/r/pods/moved/box?tab=shell");
    await page.sees("/ #");
    recreate("moved", box);
    await page.sees("was deleted and created again");
    await page.locator(".heading .pill.good").waitFor();
    await page.getByRole("button", { name: "Start a new shell" }).waitFor();
    assert.equal(shells, 1);
    discard("moved");
  });
};
