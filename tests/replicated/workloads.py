"""The applications, their claims, and the checks that compare what they acknowledged with what they have."""

import json
import os
import subprocess
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import cycle, pairwise
from typing import NamedTuple

from cluster import IMAGE, Cluster, Object
from guests import Guest
from hosts import Unavailable, attempt, eventually

# The promise: so long after a fault, an application serves, or `coracle status` names a decision.
RECOVERY_SECONDS = 120
DATABASE_PORT = 30432


class Ack(NamedTuple):
    """A write that began and was acknowledged at these times. The application must have `record` for ever."""

    begin: float
    end: float
    record: str
    writer: str = ""


@dataclass
class Claim:
    cluster: Cluster
    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"

    def create(self, storage_class: str = "replicated", size: str = "64Mi", node: Guest | None = None, **more: object) -> None:
        """With a node, it is bound without a pod."""
        metadata = {"name": self.name, "annotations": {"volume.kubernetes.io/selected-node": node.name} if node else {}}
        spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": storage_class, "resources": {"requests": {"storage": size}}} | more
        self.cluster.apply(self.namespace, {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec})

    def object(self) -> Object:
        return self.cluster.get(f"namespaces/{self.namespace}/persistentvolumeclaims/{self.name}")

    def volume(self) -> str:
        if name := self.object()["spec"].get("volumeName"):
            return name
        raise Unavailable(f"{self} is not bound")

    def annotations(self) -> dict[str, str]:
        return self.cluster.get(f"persistentvolumes/{self.volume()}")["metadata"]["annotations"]

    def record(self) -> Object:
        return json.loads(self.annotations().get("coracle.io/replication", "{}"))

    def primary(self) -> Guest:
        return self.cluster.guests[self.annotations()["local.path.provisioner/selected-node"]]

    def secondary(self) -> Guest:
        """While there is no second copy, a node that could get it."""
        if replica := self.record().get("secondary"):
            return self.cluster.guests[replica["node"]]
        return self.cluster.others(self.primary())[0]

    def health(self) -> str | None:
        return json.loads(self.annotations().get("coracle.io/replication-status", "{}")).get("health")

    def await_health(self, wanted: str = "replicated") -> None:
        def has_it() -> bool:
            if (health := self.health()) != wanted:
                raise Unavailable(f"it is {health}")
            return True

        eventually(f"{self} is {wanted}", has_it, interval=1)


class Workload(ABC):
    def __init__(self, cluster: Cluster, namespace: str, name: str) -> None:
        self.cluster, self.namespace, self.name = cluster, namespace, name
        self.claim = Claim(cluster, namespace, name)

    @abstractmethod
    def acks(self) -> list[Ack]:
        """In the order of their ends."""

    @abstractmethod
    def stored(self) -> set[str]:
        """The records that the application has now."""

    def controller(self, kind: str, container: Object, volumes: list[Object], **pod: object) -> Object:
        mounts = [{"name": name, "mountPath": f"/{name}"} for name in ("data", *(volume["name"] for volume in volumes))]
        spec = {
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "main", "image": IMAGE, "volumeMounts": mounts} | container],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": self.claim.name}}, *volumes],
        }
        labels = {"app": self.name}
        template = {"metadata": {"labels": labels}, "spec": spec | pod}
        body = {"selector": {"matchLabels": labels}, "template": template}
        return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": self.name}, "spec": body}

    def serves(self, since: float) -> bool:
        return any(ack.begin > since for ack in self.acks()[-1:])

    def await_service(self, seconds: float = RECOVERY_SECONDS) -> None:
        since = time.time()
        eventually(f"{self.claim} acknowledges a write", lambda: self.serves(since), seconds, interval=0.5)

    def longest_pause(self, since: float) -> float:
        ends = [since, *(ack.end for ack in self.acks() if ack.end > since), time.time()]
        return max(later - earlier for earlier, later in pairwise(ends))

    def verify(self) -> None:
        acks = self.acks()
        require_one_writer(acks)
        require_all(acks, self.read())

    def read(self) -> set[str]:
        return eventually(f"the records of {self.claim} are read", self.stored, RECOVERY_SECONDS, interval=1)


def require_all(acks: list[Ack], stored: set[str]) -> None:
    assert acks, "no write was acknowledged"
    lost = [ack for ack in acks if ack.record not in stored]
    assert not lost, f"LOST {len(lost)} of {len(acks)} acknowledged writes, from {lost[0]} to {lost[-1]}"


def require_one_writer(acks: list[Ack]) -> None:
    """A frozen writer may note an old write late, but no write succeeds that it begins after its successor's first one."""
    first: dict[str, Ack] = {}
    for ack in acks:
        first.setdefault(ack.writer, ack)
    last = {ack.writer: ack for ack in acks}
    for earlier, later in pairwise(sorted(first.values())):
        assert last[earlier.writer].begin < later.end, f"TWO WRITERS: {last[earlier.writer]} began after {later}"


class Writer(Workload):
    """A Deployment of writer.c. Each of its processes notes its writes in a file of this machine."""

    def __init__(self, cluster: Cluster, namespace: str, name: str = "writer") -> None:
        super().__init__(cluster, namespace, name)
        self.notes = cluster.shared / "acks" / namespace / name
        self.notes.mkdir(parents=True)
        # For each file, how much of it is in `noted`.
        self.offsets: dict[str, int] = {}
        self.noted: list[Ack] = []

    def deploy(self, **pod: object) -> None:
        volumes = [{"name": "acks", "hostPath": {"path": str(self.notes), "type": "Directory"}}]
        self.cluster.apply(self.namespace, self.controller("Deployment", {"command": ["writer"]}, volumes, **pod))

    def remove(self) -> None:
        self.cluster.kubectl("delete", "deployment", self.name, "--namespace", self.namespace, "--cascade=foreground", "--timeout=120s")

    def acks(self) -> list[Ack]:
        for file in self.notes.iterdir():
            offset = self.offsets.get(file.name, 0)
            with file.open() as notes:
                notes.seek(offset)
                lines = [line for line in notes if line.endswith("\n")]
            self.offsets[file.name] = offset + sum(map(len, lines))
            started = int(file.name.partition("_")[0])
            for number, begin, end in (map(int, line.split()) for line in lines):
                self.noted.append(Ack(begin / 1e9, end / 1e9, f"{number:010} {started:020}", file.name))
        self.noted.sort(key=lambda ack: ack.end)
        return list(self.noted)

    def execute(self, script: str) -> str:
        """Runs a script in the pod that has begun the latest write."""
        pod = max(self.acks()).writer.partition("_")[2]
        return self.cluster.kubectl("exec", pod, "--namespace", self.namespace, "--", "sh", "-ec", script, timeout=60)

    def stored(self) -> set[str]:
        return set(self.execute("busybox cat /data/log").splitlines())


class Database(Workload):
    """A StatefulSet of PostgreSQL. Its client runs on this machine, and reaches it through the node port of any node."""

    def __init__(self, cluster: Cluster, namespace: str) -> None:
        super().__init__(cluster, namespace, "database")
        self.committed: list[Ack] = []
        self.nodes = cycle(cluster.nodes)

    def deploy(self) -> None:
        container = {"command": ["database"], "readinessProbe": {"tcpSocket": {"port": 5432}, "periodSeconds": 2}}
        ports = [{"port": 5432, "nodePort": DATABASE_PORT}]
        spec = {"type": "NodePort", "selector": {"app": self.name}, "ports": ports}
        service = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": self.name}, "spec": spec}
        self.cluster.apply(self.namespace, self.controller("StatefulSet", container, [], securityContext={"runAsUser": 999}), service)

    def psql(self) -> list[str]:
        timeouts = "connect_timeout=3 tcp_user_timeout=4000 keepalives_idle=1 keepalives_interval=1 keepalives_count=3"
        return ["psql", "-XqAt", f"host={next(self.nodes).address} port={DATABASE_PORT} user=postgres {timeouts}"]

    @contextmanager
    def client(self) -> Iterator[None]:
        """Inserts rows meanwhile. psql prints a row only after its commit."""
        script = "INSERT INTO acks DEFAULT VALUES RETURNING extract(epoch FROM now()), token, pg_postmaster_start_time() \\watch 0.2\n"
        has_ended = threading.Event()
        sessions: list[subprocess.Popen[str]] = []

        def insert() -> None:
            while not has_ended.wait(0.5):
                source, sink = os.pipe()
                os.write(sink, script.encode())
                os.close(sink)
                with subprocess.Popen(self.psql(), stdin=source, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as session:
                    os.close(source)
                    sessions[:] = [session]
                    for line in session.stdout or ():
                        if line.endswith("\n") and "|" in line:
                            begin, token, server = line.strip().split("|")
                            self.committed.append(Ack(float(begin), time.time(), token, server))

        thread = threading.Thread(target=insert, daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            while thread.is_alive():
                for session in sessions:
                    session.kill()
                thread.join(0.2)

    def acks(self) -> list[Ack]:
        return list(self.committed)

    def stored(self) -> set[str]:
        result = attempt(*self.psql(), "-c", "SELECT token FROM acks")
        if result.returncode:
            raise Unavailable(result.stderr)
        return set(result.stdout.split())


@contextmanager
def namespace(cluster: Cluster, purpose: str) -> Iterator[str]:
    """Afterwards its volumes must disappear from the API and the kernels. After a failure, all stays for inspection."""
    name = f"{purpose}-{os.urandom(2).hex()}"
    with cluster.diagnosed():
        cluster.kubectl("create", "namespace", name)
        yield name
        cluster.kubectl("annotate", "pvc", "--all", "--namespace", name, "coracle.io/keep-deleted=false")
        cluster.kubectl("delete", "namespace", name, "--timeout=180s")

        def volumes() -> list[Object]:
            return cluster.get("persistentvolumes")["items"]

        eventually("the volumes are gone", lambda: all(each["spec"]["claimRef"]["namespace"] != name for each in volumes()), interval=1)
        if not volumes():
            await_no_devices(cluster)


def await_no_devices(cluster: Cluster) -> None:
    script = "ls /sys/block | grep drbd || true; losetup --list"
    eventually("no DRBD or loop device is left", lambda: not any(node.run(script) for node in cluster.nodes), interval=1)
