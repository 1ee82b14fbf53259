"""How the containers, images and volumes of a node pass from k3s to Coracle and back."""

import json
import os
import shutil
import signal

from .applications import expect_text
from .cluster import DATA, is_ready
from .commands import eventually, expect
from .migration import DOWNLOAD, WORKER, Command, current_step, expect_only

PODS = "/api/v1/namespaces/default/pods"
VOLUMES = {
    "events": {"persistentVolumeClaim": {"claimName": "events"}},
    "scratch": {"emptyDir": {}},
    "host": {"hostPath": {"path": "/var/lib"}},
}
# It exits only when the test lets it, and `>>` counts its starts.
MAIN = """echo run >>/scratch/runs; echo started
stop() { trap '' TERM; echo signal >>/events/order; until [ -e /events/go ]; do sleep 1; done; echo main >>/events/order; exit; }
trap stop TERM; sleep 9999 & wait"""
SIDECAR = """mkdir -p /www/cgi-bin; printf '#!/bin/sh\\ntouch /events/http-hook; echo' >/www/cgi-bin/stop; chmod +x /www/cgi-bin/stop
trap 'echo sidecar >>/events/order; exit' TERM; httpd -f -h /www -p 80 & wait"""
# Ends while the API takes no status.
JOB = """echo $HOSTNAME >>/events/jobs
until grep -Eqs '"step": *"(seed|stop-)' /host/coracle-migration/journal.json; do sleep 1; done; echo done | tee /dev/termination-log"""


def create_pods(trial, image):
    def container(name, script, **fields):
        mounts = [{"name": name, "mountPath": f"/{name}"} for name in VOLUMES]
        return {"name": name, "image": image, "command": ["sh", "-c", script], "volumeMounts": mounts, **fields}

    def create(name, **spec):
        volumes = [{"name": name, **source} for name, source in VOLUMES.items()]
        pod = {"metadata": {"name": name}, "spec": {"volumes": volumes, "terminationGracePeriodSeconds": 300, **spec}}
        eventually(f"{name} is created", lambda: trial.api.post(PODS, pod))

    size, common = {"storage": "1Mi"}, {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "rack", "operator": "Exists"}]}]}}
    volume = {"capacity": size, "local": {"path": "/mnt/events"}, "nodeAffinity": affinity, **common}
    trial.api.post("/api/v1/persistentvolumes", {"metadata": {"name": "events"}, "spec": volume})
    claim = {"metadata": {"name": "events"}, "spec": {"resources": {"requests": size}, **common}}
    trial.api.post("/api/v1/namespaces/default/persistentvolumeclaims", claim)
    by_exec = {"preStop": {"exec": {"command": ["sh", "-c", "echo hook >>/events/order"]}}}
    by_http = {"preStop": {"httpGet": {"path": "/cgi-bin/stop", "port": "web"}}}
    sidecar = container("sidecar", SIDECAR, restartPolicy="Always", lifecycle=by_http, ports=[{"name": "web", "containerPort": 80}])
    create("app", initContainers=[sidecar], containers=[container("main", MAIN, lifecycle=by_exec)])
    for policy in ("Never", "OnFailure"):
        create(policy.lower(), restartPolicy=policy, containers=[container("job", JOB)])
    create("interrupted", restartPolicy="OnFailure", containers=[container("job", "trap 'exit 0' TERM; sleep 9999 & wait")])
    always = {"imagePullPolicy": "Always", "image": "localhost:5000/app:1"}
    init, main = container("init", "test -x /usr/sbin/nft", **always), container("main", "exec sleep 9999", **always)
    create("always", initContainers=[init], containers=[main], terminationGracePeriodSeconds=1)
    eventually("the pods are ready", lambda: all(map(is_ready, trial.api.items(PODS))))


def serve_manifest(host, media_type, digest):
    """A registry that has only the manifest; containerd has the rest."""
    host.write("/root/registry.py", f"""import http.server as h
class Handler(h.SimpleHTTPRequestHandler):
    def translate_path(self, _): return "{DATA}/agent/containerd/io.containerd.content.v1.content/blobs/{digest.replace(':', '/')}"
    def guess_type(self, _): return "{media_type}"
h.ThreadingHTTPServer(("127.0.0.1", 5000), Handler).serve_forever()
""")
    host.write(f"{DATA}/agent/etc/containerd/certs.d/localhost:5000/hosts.toml", 'server = "http://127.0.0.1:5000"\n')
    host.run("systemd-run", "--unit=registry", "python3", "/root/registry.py")


def prepare(trial):
    host = trial.cluster.first
    host.path("/mnt/events/disk").mkdir(parents=True)
    images = [line.split() for line in host.run("k3s", "ctr", "images", "ls").splitlines()]
    _, media_type, digest, *_ = next(row for row in images if "klipper-lb:" in row[0])
    serve_manifest(host, media_type, digest)
    create_pods(trial, next(name for name, *_ in images if "busybox:" in name))
    host.run("systemctl", "stop", "registry")
    # What discard_unpacked_layers leaves of the image.
    manifest = json.loads(host.run("k3s", "ctr", "content", "get", digest))
    host.run("k3s", "ctr", "content", "rm", *(layer["digest"] for layer in manifest["layers"]))
    # As after a move of the data directory. The stand-in for k3s needs the link, so `move` restores it.
    host.run("mv", f"{DATA}/data/current", f"{DATA}/data/aside")
    # This mount propagates into the kubelet's directory, and an unmount there could propagate back.
    host.run("sh", "-ec", "mount -t tmpfs disk /mnt/events/disk; touch /mnt/events/disk/file")


def move(trial):
    host, kubectl = trial.cluster.first, trial.cluster.kubectl
    shutil.copy(trial.binary, host.path(DOWNLOAD))

    def events(name):
        return host.path(f"/mnt/events/{name}").read_text().split()

    def verify(system, runs):
        expect_only(host, system)
        eventually("the emptyDir is kept", lambda: expect_text(kubectl("exec", "app", "--", "cat", "/scratch/runs"), "run\n" * runs))
        expect_text(kubectl("logs", "app", "--previous").split()[0], "started")
        for name in ("never", "onfailure"):
            eventually(f"{name} has succeeded", lambda name=name: trial.api.get(f"{PODS}/{name}")["status"]["phase"] == "Succeeded")
            expect_text(trial.api.get(f"{PODS}/{name}")["status"]["containerStatuses"][0]["state"]["terminated"]["message"], "done\n")
            expect_text(kubectl("logs", name), "done\n")
        expect_text(sorted(events("jobs")), ["never", "onfailure"])
        host.run("test", "-e", "/mnt/events/disk/file")

    with trial.check("hooks run and sidecars stop last, although the step is killed"):
        command = Command(host, "--yes")
        eventually("the stop signal arrives", lambda: not command.is_running() or "signal" in events("order"), 900)
        expect(current_step(host) == "stop-containers", command.file.read_text())
        for pid in host.service_processes(WORKER):
            os.kill(pid, signal.SIGKILL)
        eventually("the step is repeated", lambda: events("order").count("hook") == 2, 90)
        host.write("/mnt/events/go", "")
        print(command.wait())
        expect_text(events("order"), ["hook", "signal", "hook", "main", "sidecar"])
        expect(host.path("/mnt/events/http-hook").exists(), "the HTTP hook was not called")
    with trial.check("pods continue without a registry or blobs, and what finished after the freeze stays finished"):
        verify("coracle", 2)
        (status,) = trial.api.get(f"{PODS}/always")["status"]["containerStatuses"]
        expect(status["ready"] and status["restartCount"] == 1 and status["lastState"]["terminated"]["exitCode"] == 137, status)
        eventually("what exited with 0 on the signal runs again", lambda: kubectl("exec", "interrupted", "--", "echo"), 60)
    with trial.check("back"):
        host.run("mv", f"{DATA}/data/aside", f"{DATA}/data/current")
        # k3s would need the registry for it.
        kubectl("delete", "pod", "always")
        command = Command(host, "--revert", "--yes")
        eventually("k3s starts", lambda: not command.is_running() or current_step(host) == "await-k3s", 900)
        eventually("k3s takes writes", lambda: trial.api.request("DELETE", f"{PODS}/always"))
        print(command.wait())
        verify("k3s", 3)
        eventually("k3s too repeats what exited with 0 on the signal", lambda: kubectl("exec", "interrupted", "--", "echo"), 60)


def hand_over(trial):
    trial.cluster.down()
    trial.cluster.up(disable=["traefik", "metrics-server", "local-storage"])
    trial.api = trial.cluster.api
    prepare(trial)
    move(trial)
