"""How long applications are away: the longest gap between two responses of each."""

import collections
import contextlib
import itertools
import os
import time

from .applications import PAGE, expect_text, fetch
from .commands import eventually, expect
from .migration import Command
from .witnesses import SCRATCH, Witness

FIRST_PORT = 9000
PODS = "/api/v1/namespaces/scratch/pods"


class Caller(Witness):
    interval = 0.5

    def __init__(self, call):
        self.call = call

    def step(self):
        self.call()
        return time.monotonic()

    def longest_gap(self):
        return max(later - earlier for earlier, later in itertools.pairwise(self.results))


class AllPorts:
    """Requests a few ports in turn, so that the measurement takes little CPU time. After a failure, all must respond again."""

    def __init__(self, host, ports):
        self.host, self.ports, self.is_down = host, collections.deque(ports), False

    def __call__(self):
        count, self.is_down = len(self.ports) if self.is_down else 3, True
        for _ in range(count):
            fetch(self.host, self.ports[0], "/", timeout=1)
            self.ports.rotate()
        self.is_down = False


def add_pods(trial, total):
    """Each has a host port, so that it is observed without the API. Returns the ports."""
    running = len(trial.api.items("/api/v1/pods?labelSelector=!job-name&fieldSelector=metadata.namespace!=scratch"))
    ports = range(FIRST_PORT, FIRST_PORT + total - running)
    expect(ports, f"PODS={total}: the cluster runs {running} pods already")
    spec = trial.api.get("/apis/apps/v1/namespaces/shop/deployments/web")["spec"]["template"]["spec"]
    for port in ports:
        spec["containers"][0]["ports"][0]["hostPort"] = port
        pod = {"metadata": {"name": f"web-{port}"}, "spec": spec}
        # While the earlier ones start, a request may time out.
        eventually("a pod is added", lambda pod=pod: trial.api.find(f"{PODS}/{pod['metadata']['name']}") or trial.api.post(PODS, pod))
    eventually("the added pods are ready", trial.applications.pods_are_ready, 900)
    return ports


def downtime(trial):
    trial.start()
    host, applications, pods = trial.hosts[0], trial.applications, int(os.environ.get("PODS", 50))
    authority, ports = applications.secret("shop-tls", "tls.crt"), add_pods(trial, pods)
    trial.api.post(SCRATCH, {"metadata": {"name": "clock"}})
    calls = {
        "all added pods": AllPorts(host, ports),
        "PostgreSQL": lambda: applications.sql("SELECT 1"),
        "IngressRoute": lambda: expect_text(fetch(host, 443, "/store/", authority, timeout=1), PAGE),
        "API writes": lambda: trial.api.patch(f"{SCRATCH}/clock", data={"time": str(time.time())}),
    }
    heading = f"| {pods} pods, seconds | command | {' | '.join(calls)} |"
    for name, flags, system in [("there", [], "coracle"), ("back", ["--revert"], "k3s")]:
        with trial.check(name), contextlib.ExitStack() as stack:
            callers, start = [stack.enter_context(Caller(call)) for call in calls.values()], time.monotonic()
            print(Command(host, "--yes", *flags).wait())
            end = time.monotonic()
            for caller in callers:
                eventually("every application responds", lambda caller=caller, end=end: caller.results[-1] > end)
            print(f"{heading}\n| {name} | {end - start:.0f} | {' | '.join(f'{caller.longest_gap():.0f}' for caller in callers)} |")
            trial.verify(system)
