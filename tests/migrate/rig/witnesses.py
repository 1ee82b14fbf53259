"""Clients that keep working during a migration, and remember what they were promised."""

import contextlib
import http.client
import itertools
import secrets
import threading
from pathlib import Path

from .commands import Failure, eventually, expect

SCRATCH = "/api/v1/namespaces/scratch/configmaps"


class Witness:
    """Calls `step` repeatedly within a `with` block. A step that fails is one that the cluster did not acknowledge."""

    interval = 0.2

    def __enter__(self):
        self.stop, self.results = threading.Event(), []
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()
        eventually(f"the {type(self).__name__} starts", lambda: self.results, 60)
        return self

    def __exit__(self, *_):
        alive = self.thread.is_alive()
        self.stop.set()
        self.thread.join()
        expect(alive, f"the {type(self).__name__} crashed")

    def is_due(self, _):
        return True

    def _run(self):
        for turn in itertools.count():
            if self.stop.wait(self.interval):
                return
            with contextlib.suppress(Failure, OSError, http.client.HTTPException):
                if self.is_due(turn):
                    self.results.append(self.step())


class ApiWriter(Witness):
    def __init__(self, api, is_urgent=lambda: True):
        """Writes are expensive for the source, so most are left out unless `is_urgent`."""
        self.api, self.is_urgent = api, is_urgent

    def is_due(self, turn):
        return turn % 15 == 0 or self.is_urgent()

    def step(self):
        return self.api.post(SCRATCH, {"metadata": {"name": secrets.token_hex(8), "labels": {"by": "writer"}}})["metadata"]

    def verify(self):
        stored = {item["metadata"]["uid"] for item in self.api.items(SCRATCH)}
        lost = [metadata["name"] for metadata in self.results if metadata["uid"] not in stored]
        expect(not lost, f"{len(lost)} of {len(self.results)} acknowledged ConfigMaps are lost: {lost[:5]}")
        versions = [int(metadata["resourceVersion"]) for metadata in [*self.results, self.step()]]
        expect(versions == sorted(set(versions)), f"resource versions did not always rise: {versions}")


class RowWriter(Witness):
    interval = 2

    def __init__(self, applications):
        self.sql = applications.sql

    def step(self):
        row = secrets.token_hex(8)
        self.sql(f"INSERT INTO orders VALUES ('{row}')")
        return row

    def verify(self):
        lost = set(self.results) - set(self.sql("SELECT id FROM orders"))
        expect(not lost, f"{len(lost)} of {len(self.results)} acknowledged rows are lost")


def running_systems(host):
    """Those of k3s and Coracle whose service has a server or agent process."""
    found = set()
    for pid in host.service_processes("[kc]*.service"):
        with contextlib.suppress(OSError):
            match Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ").split():
                case program, "server" | "agent", *_:
                    found.add(Path(program).name)
    return found & {"k3s", "coracle"}


class ServiceWatcher(Witness):
    interval = 0.5

    def __init__(self, cluster):
        hosts = cluster.hosts
        self.groups = [[host for host in hosts if host.is_server], *([host] for host in hosts if not host.is_server)]

    def step(self):
        return max(len(set().union(*map(running_systems, group))) for group in self.groups)

    def verify(self):
        expect(max(self.results) == 1, f"{max(self.results)} systems ran at once, on one agent or among the servers")
