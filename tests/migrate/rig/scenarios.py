"""There, back and there again, on one machine and on three."""

import json
import re
import time

from .applications import SHOP, expect_text, fetch
from .cluster import DATA, is_ready
from .commands import eventually, expect
from .migration import DOWNLOAD, Command, current_step, expect_only
from .witnesses import SCRATCH, running_systems

SCRIPTS = ["/usr/local/bin/k3s-killall.sh", "/usr/local/bin/k3s-uninstall.sh"]
K3S_FILES = [*SCRIPTS, "/usr/local/bin/k3s", "/etc/systemd/system/k3s.service", "/etc/rancher/k3s/config.yaml", f"{DATA}/server/token"]
OWNERS_FILES = ["/usr/local/bin/k3s-backup.sh", "/var/lib/rancher/notes"]
# Longer than either system waits before it declares a node dead.
MIXED_PERIOD = 60


def read_all(host, paths):
    return {path: (host.path(path).read_bytes(), host.path(path).stat().st_mode) for path in paths}


def create_volume(trial, name):
    """Returns the folder of a new claim, with a file that a pod has written."""
    scratch, volume = "/api/v1/namespaces/scratch", {"name": "data", "persistentVolumeClaim": {"claimName": name}}
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
    mount = {"name": "data", "mountPath": "/data"}
    container = {"name": "write", "image": "postgres:test", "command": ["touch", "/data/file"], "volumeMounts": [mount]}
    pod = {"restartPolicy": "Never", "volumes": [volume], "containers": [container]}
    trial.api.post(f"{scratch}/persistentvolumeclaims", {"metadata": {"name": name}, "spec": claim})
    trial.api.post(f"{scratch}/pods", {"metadata": {"name": name, "labels": {"job-name": name}}, "spec": pod})
    eventually("a pod writes to a new claim", lambda: trial.api.get(f"{scratch}/pods/{name}")["status"]["phase"] == "Succeeded")
    trial.api.request("DELETE", f"{scratch}/pods/{name}")
    bound = trial.api.get(f"{scratch}/persistentvolumeclaims/{name}")["spec"]["volumeName"]
    spec = trial.api.get(f"/api/v1/persistentvolumes/{bound}")["spec"]
    return trial.hosts[0].path((spec.get("local") or spec["hostPath"])["path"])


def release_volume(trial, name):
    volume = trial.api.request("DELETE", f"/api/v1/namespaces/scratch/persistentvolumeclaims/{name}")["spec"]["volumeName"]
    path = f"/api/v1/persistentvolumes/{volume}"
    eventually("the volume is held", lambda: trial.api.get(path)["status"].get("reason") == "VolumeHeld", 60)


def finish(trial):
    for host in trial.hosts:
        for path in OWNERS_FILES:
            host.write(path, "the owner's")
        Command(host, "--finish", "--yes").wait()
        own = [*SCRIPTS, "/usr/local/bin/k3s", f"/etc/systemd/system/{host.k3s_unit}.service", f"{DATA}/data", f"{DATA}/server/db"]
        left = [path for path in [*own, f"{DATA}/agent/containerd"] if host.path(path).exists()]
        expect(not left, f"left on {host.name}: {left}")
        expect(all(host.path(path).exists() for path in OWNERS_FILES), f"one of {OWNERS_FILES} is gone from {host.name}")
    trial.verify("coracle")


def one_machine(trial):
    trial.start()
    host, applications = trial.hosts[0], trial.applications
    files, scratch, spare = read_all(host, K3S_FILES), fetch(host, 8081, "/scratch"), create_volume(trial, "spare")
    with trial.check("--check finds no obstacle, and neither it nor an unconfirmed migration changes anything"):
        listing = "find /etc /usr/local -type f -exec cksum {} +; ls /var/lib"
        before = host.run("sh", "-c", listing)
        print(Command(host, "--check").wait())
        json.loads(host.run(DOWNLOAD, "migrate", "--check", "-o", "json"))
        Command(host).wait(succeeds=False)
        expect_text(host.run("sh", "-c", listing), before)
        trial.verify("k3s")
    with trial.check("there"):
        print(output := trial.there())
        expect(len(re.findall(r"[\d.]+ [MG]i?B", output.strip().splitlines()[-1])) >= 2, "the last line does not compare memory")
        expect_text(fetch(host, 8081, "/scratch"), scratch)
        expect_text(json.loads(applications.helm("status", "web", "--namespace", "shop", "--output", "json"))["version"], 1)
        host.run("kubectl", "--tls-server-name", "k3s.test", "get", "nodes")
        applications.wait_for_cron_job()
    with trial.check("k3s's scripts and service do nothing, and a deleted claim keeps its data"):
        release_volume(trial, "spare")
        for command in [*([script] for script in SCRIPTS), ["systemctl", "start", "k3s"]]:
            host.run(*command, check=False)
        trial.verify("coracle")
        expect((spare / "file").exists(), "a volume was deleted before --finish")
    with trial.check("Coracle starts after a power cut"):
        trial.reboot("coracle")
    with trial.check("--revert lists what k3s will not have, and needs confirmation"):
        trial.api.patch(f"{SHOP}/secrets/db", stringData={"added": "later"})
        output = Command(host, "--revert").wait(succeeds=False)
        expect("shop/db" in output and "scratch/spare" in output, f"the Secret or the claim is not listed:\n{output}")
        expect_only(host, "coracle")
    with trial.check("back"):
        print(trial.back())
        expect(read_all(host, K3S_FILES) == files, "k3s's files are not as they were")
        expect_text(fetch(host, 8081, "/scratch"), scratch)
        expect((spare / "file").exists(), "the volume of a claim that k3s has is gone")
        applications.wait_for_cron_job()
    with trial.check("there again, with what was written to k3s meanwhile"):
        trial.api.post(SCRATCH, {"metadata": {"name": "between"}})
        trial.there()
        trial.api.get(f"{SCRATCH}/between")
    with trial.check("--finish removes k3s and released volumes, and nothing else"):
        release_volume(trial, "spare")
        finish(trial)
        eventually("the released volume is deleted", lambda: not spare.exists(), 120)
        expect((create_volume(trial, "later") / "file").exists(), "a new claim lacks its file")
        Command(host, "--revert", "--yes").wait(succeeds=False)
        trial.reboot("coracle")


def move_servers(trial):
    """Returns the line for the agents."""
    first, *others = [host for host in trial.hosts if host.is_server]
    commands = [Command(first, "--yes")]
    line = commands[0].line_for_others()
    for host in others:
        eventually("the first server waits for the others", lambda: current_step(first) == "gather", 600)
        eventually(f"{host.name} is shown as missing", lambda host=host: host.name in missing(first), 60)
        expect(running_systems(first) == {"k3s"}, f"the switch began without {host.name}")
        commands.append(Command(host, *line, "--yes"))
    for command in commands:
        print(command.wait())
    return line


def missing(host):
    return json.loads(host.run(DOWNLOAD, "migrate", "--status", "-o", "json"))["missing"]


def three_machines(trial, servers):
    trial.start(servers, 3 - servers)
    waiting = [host for host in trial.hosts if not host.is_server]
    starts = {host.name: fetch(host, 8081, "/start") for host in waiting}
    with trial.witnessed(keeps_api_writes=True), trial.one_clean_restart():
        with trial.check("the servers move"):
            line = move_servers(trial)
        end = time.monotonic() + MIXED_PERIOD
        while waiting:
            names = [host.name for host in waiting]
            with trial.check(f"pods on {' and '.join(names)} keep running under k3s, with traffic in both directions"):
                time.sleep(max(0, end - time.monotonic()))
                trial.applications.wait_until_serving(names)
                trial.baseline.verify()
                expect_text(sorted(missing(trial.hosts[0])), names)
                Command(trial.hosts[0], "--finish", "--yes").wait(succeeds=False)
                for host in waiting:
                    expect(fetch(host, 8081, "/start") == starts[host.name], f"a container on {host.name} was restarted")
                    expect(is_ready(trial.api.get(f"/api/v1/nodes/{host.name}")), f"node {host.name} is not ready")
            with trial.check(f"{names[0]} moves"):
                print(Command(waiting.pop(0), *line, "--yes").wait())
        with trial.check("there"):
            trial.verify("coracle")
    with trial.check("back"):
        print(trial.back())
    with trial.check("there again, all machines at once"):
        trial.there()
        trial.applications.wait_for_cron_job()
    with trial.check("--finish, and a power cut of all machines"):
        finish(trial)
        trial.reboot("coracle")
