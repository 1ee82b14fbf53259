// The official JavaScript client: typed and generic calls, an informer, logs and exec.

import assert from "node:assert/strict";
import { once } from "node:events";
import { PassThrough } from "node:stream";
import * as k8s from "@kubernetes/client-node";

setTimeout(() => assert.fail("timed out"), 180_000);
const config = new k8s.KubeConfig();
config.loadFromDefault();
const core = config.makeApiClient(k8s.CoreV1Api);
const namespace = "default";
const firstChunk = async (stream) => String(await once(stream, "data"));

const informer = k8s.makeInformer(config, "/api/v1/namespaces/default/pods", () => core.listNamespacedPod({ namespace }));
informer.on("error", assert.ifError);
const running = new Promise((resolve) => informer.on("update", (pod) => pod.status.phase === "Running" && resolve()));
const deleted = new Promise((resolve) => informer.on("delete", resolve));
await informer.start();
const containers = [{ name: "c", image: "shell:1", command: ["sh", "-c", "echo started; sleep 9999"] }];
await core.createNamespacedPod({ namespace, body: { metadata: { name: "p" }, spec: { containers } } });
await running;

const log = new PassThrough();
await new k8s.Log(config).log(namespace, "p", "c", log, { follow: true });
assert.equal(await firstChunk(log), "started\n");

const [stdin, stdout] = [new PassThrough().end("hi"), new PassThrough()];
const command = ["sh", "-c", "cat; exit 3"];
const status = await new Promise((resolve) => new k8s.Exec(config).exec(namespace, "p", "c", command, stdout, null, stdin, false, resolve));
assert.equal(await firstChunk(stdout), "hi");
assert.deepEqual(status.details.causes, [{ reason: "ExitCode", message: "3" }]);

const map = { apiVersion: "v1", kind: "ConfigMap", metadata: { name: "m" }, data: { a: "b" } };
const objects = k8s.KubernetesObjectApi.makeApiClient(config);
const applied = await objects.patch(map, undefined, undefined, "javascript", true, k8s.PatchStrategy.ServerSideApply);
assert.equal(applied.metadata.managedFields[0].manager, "javascript");
const patched = await core.patchNamespacedConfigMap({ namespace, name: "m", body: [{ op: "replace", path: "/data/a", value: "c" }] });
assert.deepEqual(patched.data, { a: "c" });
await assert.rejects(objects.replace(applied), { code: 409 });

await core.deleteNamespacedPod({ namespace, name: "p", gracePeriodSeconds: 0 });
assert.equal((await deleted).metadata.name, "p");
process.exit(0);
