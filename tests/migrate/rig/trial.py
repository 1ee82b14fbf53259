"""A restored cluster with the applications, and the moves that scenarios are made of."""

import contextlib
import hashlib
import json
import re
import shutil
import time

from .applications import Applications
from .baseline import Baseline
from .cluster import PROGRAMS, Cluster
from .commands import HERE, expect, run
from .migration import DOWNLOAD, JOURNAL, Command, current_step, expect_only
from .witnesses import ApiWriter, RowWriter, ServiceWatcher

# cert-manager's webhook renews its certificate after some days, which would look like a change.
COPY_LIFETIME = 86400


def prepared_copy(cluster, servers, agents, has_route=True):
    """Installs k3s and the applications, unless there is a recent copy from the same sources."""
    # keys/sources covers ../packaged and the charts, in the state in which hosts see them.
    stand_in = [path for path in HERE.glob("k3s/*") if path.is_file()]
    sources = [*HERE.glob("applications/**/*.*"), *stand_in, *PROGRAMS.glob("keys/*")]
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


def expect_no_warning(outputs):
    # These depend on how full the machine's disk is, and on whether the CronJob is running.
    expect(not re.search("warning: (?!the unused image|shop/report-)", "".join(outputs)), "".join(outputs))


class Trial:
    def __init__(self, folder, binary):
        self.cluster, self.binary, self.passed, self.current = Cluster(folder), binary, 0, "the source cluster"

    def start(self, servers=1, agents=0, has_route=True):
        self.cluster.restore(prepared_copy(self.cluster, servers, agents, has_route))
        self.hosts, self.api, self.applications = self.cluster.hosts, self.cluster.api, Applications(self.cluster, has_route)
        for host in self.hosts:
            shutil.copy(self.binary, host.path(DOWNLOAD))
        self.applications.wait_until_serving()
        self.applications.pin_cron_job()
        self.baseline = Baseline(self.applications)

    @contextlib.contextmanager
    def check(self, name):
        self.current, start = name, time.monotonic()
        yield
        self.passed += 1
        print(f"ok {name} ({time.monotonic() - start:.0f} s)")

    def _is_freezing(self):
        return current_step(self.hosts[0]) in ("freeze", "seed", "stop-k3s", "await-servers")

    @contextlib.contextmanager
    def witnessed(self, keeps_api_writes):
        """A revert discards what was written to Coracle's API."""
        witnesses = [RowWriter(self.applications), ServiceWatcher(self.cluster)]
        if keeps_api_writes:
            witnesses += [ApiWriter(self.cluster.client(host), self._is_freezing) for host in self.hosts if host.is_server]
        with contextlib.ExitStack() as stack:
            for witness in witnesses:
                stack.enter_context(witness)
            yield
        for witness in witnesses:
            witness.verify()

    @contextlib.contextmanager
    def one_clean_restart(self, is_expected=True):
        before = len(self.applications.database_starts())
        yield
        starts = self.applications.database_starts()[before:]
        expect(starts == ["clean"] * is_expected, f"PostgreSQL should have had {is_expected:d} clean restart; its starts: {starts}")

    def status(self):
        return json.loads(self.hosts[0].run(DOWNLOAD, "migrate", "--status", "-o", "json"))

    def expect_snapshot(self):
        """Of the last revert."""
        migration = json.loads(self.hosts[0].path(JOURNAL).read_text())["offer"]["id"]
        archive = self.hosts[0].path(f"/var/lib/coracle/reverted-{migration}")
        sizes = [file.stat().st_size for file in archive.glob("before-revert*")]
        expect(any(sizes) and (archive / "server/db").exists(), f"no snapshot or no store among {list(archive.iterdir())}")

    def installed_files(self):
        """Units, programs and settings of the first host with their modes and checksums, except for Coracle's binary."""
        find = "find /etc/systemd/system /etc/rancher /usr/local/bin ! -name coracle -printf '%p %m\\n' -type f -exec cksum {} +"
        return set(self.hosts[0].run("sh", "-c", find).splitlines())

    def expect_files(self, before):
        changed = self.installed_files() ^ before
        expect(not changed, f"files are not as they were: {sorted(changed)}")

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
        expect_no_warning(outputs)
        return outputs[0]

    def back(self):
        with self.witnessed(keeps_api_writes=False), self.one_clean_restart():
            commands = [Command(host, "--revert", "--yes") for host in self.hosts]
            outputs = [command.wait() for command in commands]
            self.verify("k3s")
        expect_no_warning(outputs)
        self.expect_snapshot()
        return outputs[0]

    def reboot(self, system):
        with self.witnessed(keeps_api_writes=True):
            self.cluster.power_cut()
            self.cluster.boot()
            self.verify(system)
