"""One machine: Debian's systemd in namespaces of its own, with a folder as its disk."""

import contextlib
import functools
import os
import shutil
import signal
import subprocess
import uuid
from pathlib import Path

from .commands import HERE, Failure, eventually, run

NETWORK = "10.83.0"
GATEWAY = f"{NETWORK}.254"
ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LANG": "C.UTF-8"}
FROM_ETC = "alternatives ld.so.cache nsswitch.conf os-release passwd group protocols services".split()
# A cgroup competes like one process, but a host has a dozen daemons.
CPU_SHARES = "4096"


@functools.cache
def hierarchies():
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    return sorted({Path(path) for _, path, kind, *_ in mounts if kind.startswith("cgroup") and path.startswith("/sys/fs/cgroup")})


def in_cgroups(cgroups):
    """The prefix of a command that runs in these cgroups."""
    return ["sh", "-ec", 'for cgroup in $0; do echo $$ >"$cgroup/cgroup.procs"; done; exec "$@"', " ".join(map(str, cgroups))]


class Host:
    def __init__(self, cluster, name):
        self.cluster, self.name, self.is_server = cluster, name, name.startswith("s")
        self.number = int(name[1:]) + (0 if self.is_server else 100)
        self.address, self.id = f"{NETWORK}.{self.number}", f"{cluster.id}-{name}"
        self.folder = cluster.folder / name
        self.cgroups = [root / self.id for root in hierarchies()]
        self.k3s_unit = "k3s" if self.is_server else "k3s-agent"

    def path(self, path):
        """A file of the host's disk, as the machine sees it."""
        return self.folder / "root" / str(path).replace("/usr/local", "/local").lstrip("/")

    def write(self, path, text):
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)

    def create_disk(self):
        for path in "etc/systemd/system local/bin mnt root tmp var/lib var/log/journal var/tmp".split():
            self.path(path).mkdir(parents=True)
        for path in ("tmp", "var/tmp"):
            self.path(path).chmod(0o1777)
        for path in ("bin", "sbin", "lib", "lib64"):
            self.path(path).symlink_to(f"usr/{path}")
        self.path("var/run").symlink_to("../run")
        run("cp", "-a", *(f"/etc/{name}" for name in FROM_ETC), self.path("etc"))
        self.write("etc/machine-id", uuid.uuid4().hex + "\n")
        self.write("etc/hostname", self.name + "\n")
        self.write("etc/hosts", f"127.0.0.1 localhost\n{self.address} {self.name}\n")
        self.write("etc/resolv.conf", f"nameserver {GATEWAY}\n")
        self.write("etc/systemd/journald.conf", "[Journal]\nReadKMsg=no\nAudit=\nCompress=no\nSystemMaxUse=200M\n")

    def install(self, program, name):
        target = self.path(f"/usr/local/bin/{name}")
        target.unlink(missing_ok=True)
        shutil.copy(program, target)

    def pid(self):
        """PID 1 of the host, or None. Its cgroup guards against a reused number."""
        with contextlib.suppress(OSError, ValueError):
            pid = int((self.folder / "pid").read_text())
            if f"/{self.id}" in Path(f"/proc/{pid}/cgroup").read_text() and "State:\tZ" not in Path(f"/proc/{pid}/status").read_text():
                return pid
        return None

    def boot(self):
        if self.pid():
            raise Failure(f"{self.name} is already running")
        self.power_cut()
        self._plug_in()
        for cgroup in self.cgroups:
            cgroup.mkdir()
            if (cgroup / "cpuset.effective_cpus").exists():
                for name in ("cpuset.cpus", "cpuset.mems"):
                    (cgroup / name).write_text((cgroup.parent / name).read_text())
            if (cgroup / "cpu.shares").exists():
                (cgroup / "cpu.shares").write_text(CPU_SHARES)
        # `unshare --fork` would stay in the host's root cgroup, where cgroup v2 allows no process.
        namespaces = f"nsenter --net=/run/netns/{self.id} unshare --mount --pid --uts --ipc --cgroup setsid --fork".split()
        command = [*in_cgroups(self.cgroups), *namespaces, HERE / "host-init", self.folder, self.name, *self.cluster.shared_folders()]
        with (self.folder / "init.log").open("w") as log:
            subprocess.run(command, env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)
        eventually(f"{self.name} boots; see {log.name}", lambda: self.is_active("basic.target"), 90)

    def _plug_in(self):
        run("ip", "netns", "add", self.id)
        cable = f"link add {self.name} up master br0 type veth peer name eth0 address 02:00:00:00:00:{self.number:02x} netns {self.id}"
        run("ip", "-n", self.cluster.id, *cable.split())
        setup = f"link set lo up\nlink set eth0 up\naddress add {self.address}/24 dev eth0\nroute add default via {GATEWAY}\n"
        run("ip", "-n", self.id, "-batch", "-", stdin=setup)

    def power_cut(self):
        """Ends all processes and forgets mounts, links, rules and /run. Unlike a real one, it keeps writes that were not synced."""
        if pid := self.pid():
            os.kill(pid, signal.SIGKILL)
        eventually(f"the processes of {self.name} end", self._remove_cgroups, 120)
        (self.folder / "pid").unlink(missing_ok=True)
        if Path(f"/run/netns/{self.id}").exists():
            run("ip", "-n", self.cluster.id, "link", "delete", self.name, check=False)
            run("ip", "netns", "delete", self.id)

    def _remove_cgroups(self):
        for cgroup in self.cgroups:
            for folder, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(folder)
        return True

    def command(self, *command):
        """The command line that runs `command` as in a login session."""
        pid = self.pid()
        # Before host-init has become systemd, its root is still the machine's.
        if not pid or Path(f"/proc/{pid}/comm").read_text() != "systemd\n":
            raise Failure(f"{self.name} is not running")
        # Only leaves of cgroup v2 hold processes.
        cgroups = [cgroup / "session" if (cgroup / "cgroup.controllers").exists() else cgroup for cgroup in self.cgroups]
        for cgroup in cgroups:
            cgroup.mkdir(exist_ok=True)
        enter = f"nsenter --target {pid} --mount --net --pid --uts --ipc --cgroup env -i".split()
        return [*in_cgroups(cgroups), *enter, *(f"{name}={value}" for name, value in ENVIRONMENT.items()), *map(str, command)]

    def run(self, *command, **options):
        return run(*self.command(*command), label=f"{self.name}: {' '.join(map(str, command))}", **options)

    def service_processes(self, pattern):
        """With the numbers that they have on this machine."""
        return [int(pid) for file in self._services.glob(f"{pattern}/cgroup.procs") for pid in file.read_text().split()]

    @functools.cached_property
    def _services(self):
        return next(cgroup / "system.slice" for cgroup in self.cgroups if (cgroup.parent / "cgroup.controllers").exists())

    def is_active(self, unit):
        return self.run("systemctl", "is-active", unit, check=False).strip() == "active"
