"""A restored cluster with the applications, and the moves that scenarios are made of."""

import contextlib
import hashlib
import re
import shutil
import time

from .applications import Applications
from .baseline import Baseline
from .cluster import PROGRAMS, Cluster
from .commands import HERE, expect, run
from .migration import DOWNLOAD, Command, expect_only
from .witnesses import ApiWriter, RowWriter, ServiceWatcher

# cert-manager's webhook renews its certificate after some days, which would look like a change.
COPY_LIFETIME = 86400


def prepared_copy(cluster, servers, agents, has_route=True):
    """Installs k3s and the applications, unless there is a recent copy from the same sources."""
    sources = [*HERE.glob("applications/**/*.*"), HERE / "k3s/k3s", HERE / "k3s/certificates.py", *PROGRAMS.glob("keys/*")]
    key = hashlib.sha256(b"".join(path.read_bytes() for path in sorted(sources))).hexdigest()[:12]
    copy = PROGRAMS.with_name("migrate-copies") / f"{servers}-{agents}{'' if has_route else '-small'}" / key
    if not copy.exists() or time.time() - copy.stat().st_mtime > COPY_LIFETIME:
        print(f"building a cluster of {servers} servers and {agents} agents")
        run("rm", "-rf", copy.parent)
        copy.parent.mkdir(parents=True)
        cluster.down()
        cluster.up(servers, agents, disable=[] if has_route else ["metrics-server", "traefik"])
        Applications(cluster, has_route).install()
        cluster.save(copy)
    return copy


class Trial:
    def __init__(self, folder, binary):
        self.cluster, self.binary, self.passed, self.current = Cluster(folder), binary, 0, "the source cluster"

    def start(self, servers=1, agents=0, has_route=True):
        self.cluster.restore(prepared_copy(self.cluster, servers, agents, has_route))
        self.hosts, self.api, self.applications = self.cluster.hosts, self.cluster.api, Applications(self.cluster, has_route)
        for host in self.hosts:
            shutil.copy(self.binary, host.path(DOWNLOAD))
        self.applications.wait_until_serving()
        self.baseline = Baseline(self.applications)

    @contextlib.contextmanager
    def check(self, name):
        self.current, start = name, time.monotonic()
        yield
        self.passed += 1
        print(f"ok {name} ({time.monotonic() - start:.0f} s)")

    @contextlib.contextmanager
    def witnessed(self, keeps_api_writes):
        """A revert discards what was written to Coracle's API."""
        witnesses = [RowWriter(self.applications), ServiceWatcher(self.cluster)]
        if keeps_api_writes:
            witnesses += [ApiWriter(self.cluster.client(host)) for host in self.hosts if host.is_server]
        with contextlib.ExitStack() as stack:
            for witness in witnesses:
                stack.enter_context(witness)
            yield
        for witness in witnesses:
            witness.verify()

    @contextlib.contextmanager
    def one_clean_restart(self):
        before = len(self.applications.database_starts())
        yield
        starts = self.applications.database_starts()[before:]
        expect(starts == ["clean"], f"PostgreSQL should have shut down and started once; its starts: {starts}")

    def verify(self, system):
        self.applications.wait_until_serving()
        for host in self.hosts:
            expect_only(host, system)
        for node in self.api.items("/api/v1/nodes"):
            version = node["status"]["nodeInfo"]["kubeletVersion"]
            expect(("+k3s" in version) == (system == "k3s"), f"node {node['metadata']['name']} has version {version} under {system}")
        self.baseline.verify()
        if self.applications.has_route:
            self.applications.issue_certificate()
        # With the copy of the kubeconfig, through the node.
        self.cluster.kubectl("--namespace", "shop", "exec", "db-0", "--", "psql", "-c", "SELECT 1")

    def there(self):
        """Moves all machines at once, and returns the output of the first."""
        with self.witnessed(keeps_api_writes=True), self.one_clean_restart():
            first = Command(self.hosts[0], "--yes")
            others = [Command(host, *first.line_for_others(), "--yes") for host in self.hosts[1:]]
            outputs = [command.wait() for command in [first, *others]]
            self.verify("coracle")
        # That one depends on how full the machine's disk is.
        expect(not re.search("warning: (?!the unused image)", "".join(outputs)), "".join(outputs))
        return outputs[0]

    def back(self):
        with self.witnessed(keeps_api_writes=False), self.one_clean_restart():
            commands = [Command(host, "--revert", "--yes") for host in self.hosts]
            outputs = [command.wait() for command in commands]
            self.verify("k3s")
        return outputs[0]

    def reboot(self, system):
        with self.witnessed(keeps_api_writes=True):
            self.cluster.power_cut()
            self.cluster.boot()
            self.verify(system)
