"""A cluster of three guests: s1 and s2 are servers, and s3 is a witness or a server too."""

import http.client
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from ssl import SSLContext
from typing import Any, Literal, Self

from guests import Guest, Network, cut_power
from hosts import TESTS, Hosts, Unavailable, attempt, eventually, run, uninterrupted

type Layout = Literal["witness", "three"]
type Object = dict[str, Any]

LAYOUTS: tuple[Layout, ...] = ("witness", "three")
IMAGE = "busybox:local"
API_PORT = 6443
PID_FILE = "/run/coracle-under-test.pid"


class Cluster:
    def __init__(self, folder: Path) -> None:
        self.folder = folder.resolve()
        self.shared = self.folder / "shared"
        self.network = Network(self.folder)
        self.guests = {name: Guest(self.folder, name) for name in ("s1", "s2", "s3")}

    @classmethod
    @contextmanager
    def temporary(cls, layout: Layout, members: int = 3) -> Iterator[Self]:
        cluster = cls(Path(tempfile.mkdtemp(prefix="coracle-replicated.", dir="/var/tmp")))
        try:
            cluster.up(layout, members)
            yield cluster
        finally:
            with uninterrupted():
                if os.environ.get("KEEP_LOGS"):
                    print("the logs are in", shutil.copytree(cluster.shared / "logs", f"{cluster.folder}.logs"))
                cluster.down()

    @cached_property
    def layout(self) -> str:
        return (self.folder / "layout").read_text()

    @property
    def nodes(self) -> list[Guest]:
        """The guests that run pods and serve the API."""
        return list(self.guests.values())[: 3 if self.layout == "three" else 2]

    def others(self, *guests: Guest) -> list[Guest]:
        return [guest for guest in self.guests.values() if guest not in guests]

    def up(self, layout: Layout, members: int = 3) -> None:
        for name in ("backups", "logs"):
            (self.shared / name).mkdir(parents=True)
        (self.folder / "layout").write_text(layout)
        (self.shared / "passphrase").write_text("the passphrase of the tests")
        shutil.copy(os.environ["CORACLE_BIN"], self.shared / "coracle")
        run(TESTS / "replicated/image", self.shared / "image.tar", timeout=None)
        self.network.create()
        with self.diagnosed():
            for guest in list(self.guests.values())[:members]:
                self.join(guest)

    def join(self, guest: Guest, first: Guest | None = None) -> None:
        """It joins through `first`, which is s1 by default. That one itself founds the cluster."""
        first = first or self.guests["s1"]
        settings: Object = {
            # By default, a full disk keeps pods away for five more minutes, and would be a part of the next faults.
            "eviction-pressure-transition-period": "10s",
            "volume-backup": f"{self.shared}/backups",
            "volume-backup-image": IMAGE,
            "volume-backup-schedule-cron": "",
            "snapshot-passphrase-file": f"{self.shared}/passphrase",
        }
        if guest not in self.nodes:
            settings = {"witness": True}
        if guest is not first:
            settings |= {"server": f"https://{first.address}:{API_PORT}", "token": first.run("cat /var/lib/coracle/server/token")}
        guest.boot()
        guest.run(f"mkdir -p /etc/coracle /var/lib/coracle/agent/images; echo '{json.dumps(settings)}' >/etc/coracle/config.yaml")
        if guest in self.nodes:
            guest.run(f"cp {self.shared}/image.tar /var/lib/coracle/agent/images")
        self.install(guest)
        self.start(guest)
        self.await_ready(guest)
        if guest is first:
            (self.folder / "kubeconfig").write_text(guest.run("cat /etc/coracle/coracle.yaml"))

    def await_ready(self, guest: Guest) -> None:
        eventually(f"{guest.name} is ready", lambda: guest.run("coracle ready") or True, interval=1)

    def install(self, guest: Guest) -> None:
        guest.run(f"install {self.shared}/coracle /usr/local/bin/coracle; sync -f /var/lib")

    def down(self) -> None:
        cut_power(*self.guests.values())
        self.network.remove()
        shutil.rmtree(self.folder)

    def start(self, guest: Guest) -> None:
        """Does nothing while Coracle runs."""
        guest.run(f"""! kill -0 "$(cat {PID_FILE})" || exit 0
            setsid coracle server >>{self.shared}/logs/{guest.name} 2>&1 &
            echo $! >{PID_FILE}""")

    def stop(self, guest: Guest, signal: str = "KILL") -> None:
        """Its pods keep running."""
        guest.run(f"pid=$(<{PID_FILE}); rm {PID_FILE}; kill -{signal} $pid; tail -f -s 0.2 --pid=$pid /dev/null")

    def boot(self, *guests: Guest) -> None:
        """Brings the guests and their Coracle back, from any state."""

        def bring_back(guest: Guest) -> None:
            guest.thaw()
            guest.boot()
            self.start(guest)

        with ThreadPoolExecutor() as pool:
            list(pool.map(bring_back, guests))

    @cached_property
    def administrator(self) -> SSLContext:
        return Hosts(self.folder).administrator()

    def request(self, guest: Guest, path: str, seconds: float) -> bytes:
        connection = http.client.HTTPSConnection(guest.address, API_PORT, timeout=seconds, context=self.administrator)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            if response.status != 200:
                raise Unavailable(f"{guest.name} responds to {path} with {response.status}")
            return response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Unavailable(f"{guest.name} does not respond to {path}: {error}") from error
        finally:
            connection.close()

    def server(self) -> Guest:
        """One that has the quorum. A list needs the leader's confirmation, whereas /readyz lags by seconds."""
        for guest in self.nodes:
            with suppress(Unavailable):
                self.request(guest, "/api/v1/namespaces?limit=1", seconds=2)
                return guest
        raise Unavailable("no server has the quorum")

    def get(self, path: str) -> Object:
        return json.loads(self.request(self.server(), f"/api/v1/{path}", seconds=10))

    def kubectl_command(self) -> list[str]:
        server = eventually("a server has the quorum", self.server, 60, interval=1)
        files = [f"--kubeconfig={self.folder}/kubeconfig", f"--cache-dir={self.folder}/cache"]
        return ["kubectl", *files, f"--server=https://{server.address}:{API_PORT}"]

    def kubectl(self, *arguments: object, **options: Any) -> str:
        try:
            result = attempt(*self.kubectl_command(), *arguments, **options)
        except subprocess.TimeoutExpired as error:
            raise Unavailable(str(error)) from error
        if result.returncode:
            raise Unavailable(f"kubectl {' '.join(map(str, arguments))}: {result.stderr[-2000:]}")
        return result.stdout

    def apply(self, namespace: str, *objects: Object) -> None:
        items = {"apiVersion": "v1", "kind": "List", "items": objects}
        self.kubectl("apply", "--validate=false", "--namespace", namespace, "-f", "-", input=json.dumps(items))

    def coracle(self, arguments: str) -> str:
        return eventually("a server has the quorum", self.server, 60, interval=1).run(f"coracle {arguments}", seconds=300)

    def reports(self, code: str, subject: str = "") -> bool:
        """Whether `coracle status` has a finding with this code that mentions the subject."""
        status = json.loads(self.server().attempt("coracle status -o json").stdout or "{}")
        findings = status.get("problems", []) + status.get("advice", [])
        return any(finding["code"] == code and subject in json.dumps(finding) for finding in findings)

    @contextmanager
    def diagnosed(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            self.diagnose()
            raise

    def diagnose(self) -> None:
        for guest in self.guests.values():
            log = self.shared / "logs" / guest.name
            if log.exists():
                print(f"-- the log of {guest.name}", *(line[:400] for line in log.read_text(errors="replace").splitlines()[-40:]), sep="\n")
                try:
                    print(guest.attempt("cat /proc/drbd 2>&1 || true; dmesg | tail -n 40", seconds=10).stdout)
                except Unavailable as error:
                    print(error, *(guest.folder / "console").read_text(errors="replace").splitlines()[-20:], sep="\n")
        with suppress(Unavailable, FileNotFoundError):
            for volume in self.get("persistentvolumes")["items"]:
                claim = volume["spec"].get("claimRef", {})
                print(f"-- {volume['metadata']['name']} of {claim.get('namespace')}/{claim.get('name')}")
                print(*(f"{key}: {value}" for key, value in volume["metadata"].get("annotations", {}).items()), sep="\n")
            print(self.kubectl("get", "pods,pvc,nodes", "--all-namespaces", "-o", "wide"))
            print(self.server().attempt("coracle status").stdout)
