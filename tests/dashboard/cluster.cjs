// The cluster that `tests/hosts` has made in $HOSTS, seen from its server s1.

const { execFileSync, spawn } = require("node:child_process");
const { createHash } = require("node:crypto");
const fs = require("node:fs");
const path = require("node:path");
const readline = require("node:readline");

const { HOSTS, CORACLE_BIN } = process.env;
const KUBECONFIG = path.join(HOSTS, "s1/kubeconfig");
const SHELL_IMAGE = "example.test/shell:1";

const run = (program, args, options) => execFileSync(program, args, { encoding: "utf8", stdio: "pipe", maxBuffer: 1 << 28, ...options }).trim();
const kubectl = (...args) => run("kubectl", ["--kubeconfig", KUBECONFIG, "--cache-dir", path.join(HOSTS, "cache"), ...args]);
const read = (namespace, name) => JSON.parse(kubectl("-n", namespace, "get", name, "-o", "json"));
const discard = (namespace) => kubectl("delete", "namespace", namespace, "--wait=false");
const coracle = (host, ...args) => run(CORACLE_BIN, [...args, "--data-dir", path.join(HOSTS, host, "data")]);
// Not through a pipe, which a started server would keep open.
const hosts = (verb, host) => execFileSync(path.join(__dirname, "../hosts"), [verb, HOSTS, host], { stdio: "ignore" });

/** Applies objects in a namespace, which is created with them. */
function apply(namespace, ...objects) {
  const items = [{ apiVersion: "v1", kind: "Namespace", metadata: { name: namespace } }, ...objects];
  run("kubectl", ["--kubeconfig", KUBECONFIG, "-n", namespace, "apply", "--validate=false", "-f", "-"], { input: JSON.stringify({ apiVersion: "v1", kind: "List", items }) });
}

const object = (apiVersion, kind, name, rest = {}) => ({ apiVersion, kind, ...rest, metadata: { name, ...rest.metadata } });
const hello = { name: "hello", image: "coracle.local/hello", ports: [{ name: "http", containerPort: 8080 }] };
const shell = (script, rest) => ({ name: "main", image: SHELL_IMAGE, command: ["sh", "-c", script], ...rest });
const pod = (name, container, spec) => object("v1", "Pod", name, { spec: { terminationGracePeriodSeconds: 0, containers: [container], ...spec } });
const service = (name, app, targetPort = "http") => object("v1", "Service", name, { spec: { selector: { app }, ports: [{ port: 80, targetPort }] } });

function deployment(name, replicas, container, spec) {
  const template = { metadata: { labels: { app: name } }, spec: pod(name, container, spec).spec };
  return object("apps/v1", "Deployment", name, { spec: { replicas, selector: { matchLabels: { app: name } }, template } });
}

function ingress(name, host, backends) {
  const paths = Object.entries(backends).map(([path, [name, number]]) => ({ path, pathType: "Prefix", backend: { service: { name, port: { number } } } }));
  return object("networking.k8s.io/v1", "Ingress", name, { spec: { rules: [{ host, http: { paths } }] } });
}

/** Packs Debian's static busybox as an image, and returns the archive's path. Each version has another digest. */
function shellArchive(name, version = "1") {
  const folder = fs.mkdtempSync(path.join(HOSTS, "image"));
  fs.mkdirSync(path.join(folder, "root/bin"), { recursive: true });
  fs.copyFileSync("/bin/busybox", path.join(folder, "root/bin/busybox"));
  for (const name of ["sh", "sleep", "seq", "stty", "vi", "cat"]) fs.symlinkSync("busybox", path.join(folder, "root/bin", name));
  run("tar", ["-cf", "layer.tar", "-C", "root", "."], { cwd: folder });
  const layer = `sha256:${createHash("sha256").update(fs.readFileSync(path.join(folder, "layer.tar"))).digest("hex")}`;
  const architecture = process.arch === "x64" ? "amd64" : process.arch;
  fs.writeFileSync(path.join(folder, "config.json"), JSON.stringify({ architecture, os: "linux", config: { Env: [`IMAGE_VERSION=${version}`] }, rootfs: { type: "layers", diff_ids: [layer] } }));
  fs.writeFileSync(path.join(folder, "manifest.json"), JSON.stringify([{ Config: "config.json", RepoTags: [name], Layers: ["layer.tar"] }]));
  run("tar", ["-cf", "image.tar", "manifest.json", "config.json", "layer.tar"], { cwd: folder });
  return path.join(folder, "image.tar");
}

/** Imports that image on both hosts. */
function importShell() {
  const archive = shellArchive(SHELL_IMAGE);
  for (const host of ["s1", "a1"]) {
    coracle(host, "images", "import", archive);
    // Only images from this folder are kept between two stories on a disk that is 85 % full.
    fs.cpSync(archive, path.join(HOSTS, host, "data/agent/images/shell.tar"));
  }
}

/** Runs `coracle dashboard`. `nextLink` presses Enter for another link. */
async function startDashboard(...args) {
  const env = { ...process.env, KUBECONFIG: "", DISPLAY: "", WAYLAND_DISPLAY: "" };
  const child = spawn(CORACLE_BIN, ["dashboard", "--data-dir", path.join(HOSTS, "s1/data"), ...args], { env, stdio: ["pipe", "pipe", "inherit"] });
  const lines = readline.createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  const readUntil = async (pattern) => {
    for (let text = ""; ; ) {
      const { value, done } = await lines.next();
      if (done) throw new Error(`the dashboard has ended: ${text}`);
      text += `${value}\n`;
      if (pattern.test(value)) return text;
    }
  };
  const output = await readUntil(/works once|SHA-256/);
  const link = /^ {2}(http\S+)$/m.exec(output)[1];
  const nextLink = async () => {
    child.stdin.write("\n");
    return (await readUntil(/#code=/)).trim();
  };
  return { output, link, origin: new URL(link).origin, nextLink, pid: child.pid, stop: () => child.kill() };
}

module.exports = { HOSTS, KUBECONFIG, apply, coracle, deployment, discard, hello, hosts, importShell, ingress, kubectl, object, pod, read, service, shell, shellArchive, startDashboard };
