"""How long applications are away: the longest gap between two responses of each."""

import contextlib
import itertools
import os
import time

from .applications import PAGE, expect_text, fetch
from .commands import eventually
from .migration import Command
from .witnesses import Witness

FIRST_PORT = 9000


class Caller(Witness):
    interval = 0.5

    def __init__(self, call):
        self.call = call

    def step(self):
        self.call()
        return time.monotonic()

    def longest_gap(self):
        return max(later - earlier for earlier, later in itertools.pairwise(self.results))


def add_pods(trial, total):
    """Each has a host port, so that it is observed without the API. Returns the ports."""
    ports = range(FIRST_PORT, FIRST_PORT + total - len(trial.api.items("/api/v1/pods?fieldSelector=status.phase=Running")))
    spec = trial.api.get("/apis/apps/v1/namespaces/shop/deployments/web")["spec"]["template"]["spec"]
    for port in ports:
        spec["containers"][0]["ports"][0]["hostPort"] = port
        trial.api.post("/api/v1/namespaces/scratch/pods", {"metadata": {"name": f"web-{port}"}, "spec": spec})
    eventually("the added pods are ready", trial.applications.pods_are_ready, 900)
    return ports


def downtime(trial):
    trial.start()
    host, applications, pods = trial.hosts[0], trial.applications, int(os.environ.get("PODS", 50))
    authority, ports = applications.secret("shop-tls", "tls.crt"), add_pods(trial, pods)
    calls = {
        "all added pods": lambda: [fetch(host, port, "/", timeout=1) for port in ports],
        "PostgreSQL": lambda: applications.sql("SELECT 1"),
        "IngressRoute": lambda: expect_text(fetch(host, 443, "/store/", authority, timeout=1), PAGE),
        "API writes": lambda: trial.api.patch("/api/v1/namespaces/scratch", metadata={"annotations": {"time": str(time.time())}}),
    }
    print(f"| {pods} pods, seconds | command | {' | '.join(calls)} |")
    for name, flags, system in [("there", [], "coracle"), ("back", ["--revert"], "k3s")]:
        with trial.check(name), contextlib.ExitStack() as stack:
            callers, start = [stack.enter_context(Caller(call)) for call in calls.values()], time.monotonic()
            print(Command(host, "--yes", *flags).wait())
            end = time.monotonic()
            for caller in callers:
                eventually("every application responds", lambda caller=caller, end=end: caller.results[-1] > end)
            print(f"| {name} | {end - start:.0f} | {' | '.join(f'{caller.longest_gap():.0f}' for caller in callers)} |")
            trial.verify(system)
