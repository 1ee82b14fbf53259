"""There, back and there again on three machines."""

import socket
import time

from .applications import PAGE, expect_text, fetch
from .cluster import is_ready
from .commands import eventually, expect
from .migration import Command, current_step
from .scenarios import finish
from .witnesses import Witness, running_systems

# Longer than either system waits before it declares a node dead.
MIXED_PERIOD = 60
BATCH = "/apis/batch/v1/namespaces/scratch"
PODS = "/api/v1/namespaces/scratch/pods"
JOB_PORT, STRAY_PORT = 8082, 8083


def pod_on(host, script):
    container = {"name": "main", "image": "rancher/mirrored-library-busybox:1.37.0", "command": ["sh", "-c", script]}
    spec = {"nodeName": host.name, "hostNetwork": True, "restartPolicy": "Never", "terminationGracePeriodSeconds": 20}
    return {"spec": {**spec, "containers": [container]}}


def is_listening(host, port):
    with socket.socket() as connection:
        connection.settimeout(5)
        return connection.connect_ex((host.address, port)) == 0


class StrayPod(Witness):
    """A pod that only Coracle knows, on an agent that has not moved."""

    def __init__(self, trial, host):
        self.first, self.host = trial.hosts[0], host
        pod = pod_on(host, f"trap exit TERM; httpd -f -p {STRAY_PORT} & wait")
        trial.api.post(PODS, {"metadata": {"name": "stray"}, **pod})
        eventually("k3s's kubelet runs a pod of Coracle", lambda: is_listening(host, STRAY_PORT))

    def step(self):
        return "k3s" in running_systems(self.first) and is_listening(self.host, STRAY_PORT)

    def verify(self):
        expect(not any(self.results), "a pod of Coracle ran while k3s did")


class LoggingPod(Witness):
    """Nothing reads the output of containers while containerd is down, so they would block."""

    def __init__(self, trial, host):
        self.host = host
        pod = pod_on(host, "trap exit TERM; while sleep 1; do date; done")
        # The label exempts it from having to be Ready afterwards.
        trial.api.post(PODS, {"metadata": {"name": "log", "labels": {"job-name": "log"}}, **pod})
        eventually("the pod logs", self.step)

    def step(self):
        size = sum(file.stat().st_size for file in self.host.path("/var/log/pods").glob("scratch_log_*/main/0.log"))
        expect(size, "it has not started")
        return current_step(self.host), size

    def verify(self):
        sizes = {size for step, size in self.results if step == "await-servers"}
        expect(len(sizes) > 5, f"the log did not grow while {self.host.name} waited for its turn: {sizes}")


class Runs:
    """A Job and a CronJob of k3s that complete under Coracle, on an agent that has not moved."""

    JOB, CRON_JOB = f"{BATCH}/jobs/slow", f"{BATCH}/cronjobs/rare"

    def __init__(self, api, host):
        self.api, self.host = api, host
        api.post(f"{BATCH}/jobs", {"metadata": {"name": "slow"}, "spec": {"template": pod_on(host, f"nc -l -p {JOB_PORT}; true")}})
        spec = {"schedule": "* * * * *", "suspend": True, "jobTemplate": {"spec": {"template": pod_on(host, "true")}}}
        api.post(f"{BATCH}/cronjobs", {"metadata": {"name": "rare"}, "spec": spec})
        eventually("the Job runs", lambda: self.status(self.JOB).get("ready"))

    def status(self, path):
        return self.api.get(path)["status"]

    def times(self):
        return self.status(self.JOB).get("completionTime"), self.status(self.CRON_JOB).get("lastScheduleTime")

    def complete(self):
        # The connection ends it.
        expect(is_listening(self.host, JOB_PORT), "the Job has ended early")
        self.api.patch(self.CRON_JOB, spec={"suspend": False})
        eventually("the Job completes, and the CronJob runs", lambda: all(self.times()))
        self.api.patch(self.CRON_JOB, spec={"suspend": True})
        eventually("that run completes", lambda: not self.status(self.CRON_JOB).get("active"))
        return self.times()


def await_missing(trial, hosts):
    eventually("--status shows who is missing", lambda: expect_text(sorted(trial.status()["missing"]), [it.name for it in hosts]), 600)


def move_servers(trial):
    """Returns the line for the agents."""
    first, *others = [host for host in trial.hosts if host.is_server]
    commands = [Command(first, "--yes")]
    line = commands[0].line_for_others()
    while others:
        await_missing(trial, others)
        expect(running_systems(first) == {"k3s"}, f"the switch began without {others[0].name}")
        commands.append(Command(others.pop(0), *line, "--yes"))
    for command in commands:
        print(command.wait())
    return line


def container_starts(hosts):
    return {host.name: fetch(host, 8081, "/start") for host in hosts}


def expect_unmoved(trial, hosts, starts):
    trial.applications.wait_until_serving([host.name for host in hosts])
    trial.baseline.verify()
    await_missing(trial, hosts)
    Command(trial.hosts[0], "--finish", "--yes").wait(succeeds=False)
    expect(container_starts(hosts).items() <= starts.items(), "a container was restarted")
    for host in hosts:
        expect(is_ready(trial.api.get(f"/api/v1/nodes/{host.name}")), f"node {host.name} is not ready")
        # wait_until_serving has tried port 443.
        eventually(f"port 80 responds on {host.name}", lambda host=host: expect_text(fetch(host, 80, "/index.html"), PAGE), 60)


def cancel_revert(trial, line):
    """One machine withdraws, and then the first server dismisses the other."""
    (first, second, third), starts = trial.hosts, container_starts(trial.hosts)
    Command(first, "--cancel-revert").wait(succeeds=False)
    commands = [Command(first, "--revert", "--yes")]
    for waiting, missing, cancelling in [(third, second, third), (second, third, first)]:
        await_missing(trial, [second, third])
        commands.append(Command(waiting, "--revert", *line))
        await_missing(trial, [missing])
        Command(cancelling, "--cancel-revert").wait()
    for command in commands:
        output = command.wait(succeeds=False)
        expect("cancelled" in output, output)
    expect_text(container_starts(trial.hosts), starts)


def revert_without(trial, absent, line):
    first, other = [host for host in trial.hosts if host is not absent]
    with trial.witnessed(keeps_api_writes=False), trial.one_clean_restart():
        Command(first, "--revert", "--yes", "--without", "unknown").wait(succeeds=False)
        absent.power_cut()
        commands = [Command(first, "--revert", "--yes", "--without", absent.name), Command(other, "--revert", *line)]
        eventually("k3s starts", lambda: current_step(first) in ("await-k3s", "reverted") and trial.api.get("/version"), 600)
        absent.boot()
        for command in [*commands, Command(absent, "--revert")]:
            print(command.wait())
        trial.verify("k3s")


def there_for_good(trial):
    with trial.check("there again, all machines at once"):
        trial.there()
        trial.applications.wait_for_cron_job()
    with trial.check("--finish, and a power cut of all machines"):
        finish(trial)
        trial.reboot("coracle")


def agents(trial):
    trial.start(servers=1, agents=2)
    _, early, late = trial.hosts
    trial.cluster.kubectl("--namespace", "shop", "create", "ingress", "plain", "--rule", "shop.test/index.html=web:8080")
    starts, runs = container_starts([early, late]), Runs(trial.api, late)
    with trial.witnessed(keeps_api_writes=True), trial.one_clean_restart(is_expected=False):
        with trial.check("the server moves"):
            line = move_servers(trial)
        with trial.check("the agents keep their pods and ports 80 and 443, with traffic in both directions"):
            end = time.monotonic() + MIXED_PERIOD
            times = runs.complete()
            time.sleep(max(0, end - time.monotonic()))
            expect_unmoved(trial, [early, late], starts)
        with trial.check("one agent moves"):
            print(Command(early, *line, "--yes").wait())
            expect_unmoved(trial, [late], starts)
        with trial.check("a revert that waits is cancelled"):
            cancel_revert(trial, line)
    with trial.check("back with an agent that never moved, and without one that is off; completed runs are not repeated"):
        with StrayPod(trial, late) as stray:
            revert_without(trial, early, line)
        stray.verify()
        expect_text(runs.times(), times)
        expect_text(len(trial.api.items(f"{PODS}?labelSelector=job-name=slow")), 1)
    there_for_good(trial)


def servers_there(trial):
    trial.start(servers=3)
    with trial.check("there"), trial.witnessed(keeps_api_writes=True), trial.one_clean_restart():
        with LoggingPod(trial, trial.hosts[-1]) as logging:
            line = move_servers(trial)
        logging.verify()
        trial.verify("coracle")
    return line


def servers(trial):
    line = servers_there(trial)
    with trial.check("a revert that waits is cancelled"):
        cancel_revert(trial, line)
    with trial.check("back"):
        print(trial.back())
    there_for_good(trial)
