"""Several guests on one bridge in a private network namespace. Their state is in a folder, so they outlive the process that boots them."""

import os
import signal
import socket
import subprocess
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hosts import TESTS, Unavailable, attempt, eventually, run

BRIDGE_ADDRESS = "192.0.2.1"
COMMAND_PORT = 2323
# A forgotten guest ends by itself.
LIFETIME_SECONDS = 24 * 3600
# Frames between two guests are dropped if their ports are in the set. This machine still reaches every guest.
FILTER = """table bridge links {
    set cut { type ifname . ifname; }
    chain forward { type filter hook forward priority 0; iifname . oifname @cut drop; }
}"""


class Guest:
    """The machine sN, at 192.0.2.1N. It may write to `shared`."""

    def __init__(self, folder: Path, name: str) -> None:
        self.name, self.folder, self.shared = name, folder / name, folder / "shared"
        self.number = 10 + int(name[1:])
        self.port = f"{name}-port"
        self.address = f"192.0.2.{self.number}"

    def boot(self) -> None:
        if self.kernel():
            return
        if not self.folder.exists():
            # The guest's end is a device of this machine too, which must not answer for the bridge's address.
            run("ip", "link", "add", self.port, "up", "master", "br0", "type", "veth", "peer", "name", self.name)
            run("ip", "link", "set", self.name, "arp", "off", "addrgenmode", "none", "up")
            self.folder.mkdir()
        environment = {"UML_CPUS": "1", "UML_MEMORY": "1G"} | {
            name: value for name, value in os.environ.items() if name in ("HOME", "XDG_CACHE_HOME", "UML_CPUS", "UML_MEMORY")
        }
        environment |= {
            "PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "UML_DEADLINE": str(LIFETIME_SECONDS),
            "UML_DISK": str(self.folder / "disk"),
            "UML_LINK": f"{self.name}:{self.number}",
            "UML_WRITABLE": str(self.shared),
        }
        command = [TESTS / "uml/run", "busybox", "nc", "-ll", "-p", str(COMMAND_PORT), "-e", "/run/uml/serve"]
        # `run` prints the end of the guest's console when the guest dies.
        with open(self.folder / "console", "a") as console:
            process = subprocess.Popen(
                command, env=environment, cwd="/", stdin=subprocess.DEVNULL, stdout=console, stderr=console, start_new_session=True
            )
        (self.folder / "pid").write_text(str(process.pid))

        def has_booted() -> bool:
            if process.poll() is not None:
                raise RuntimeError(f"{self.name} did not boot:\n{(self.folder / 'console').read_text()[-3000:]}")
            return self.attempt("true", seconds=2).returncode == 0

        eventually(f"{self.name} has booted", has_booted)

    def erase(self) -> None:
        """It must be off, and then boots with a new disk."""
        (self.folder / "disk").unlink()

    def launcher(self) -> int | None:
        """The process of tests/uml/run. Its environment tells it from a later process with the same ID."""
        with suppress(OSError):
            pid = int((self.folder / "pid").read_text())
            if f"UML_DISK={self.folder / 'disk'}".encode() in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                return pid
        return None

    def kernel(self) -> int | None:
        pending = [launcher] if (launcher := self.launcher()) else []
        for pid in pending:
            with suppress(OSError):
                if Path(f"/proc/{pid}/comm").read_text() == "linux\n":
                    return pid
                pending.extend(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))
        return None

    def signal(self, number: signal.Signals) -> None:
        if kernel := self.kernel():
            os.kill(kernel, number)

    def freeze(self) -> None:
        self.signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self.signal(signal.SIGCONT)

    def attempt(self, script: str, seconds: float = 120) -> subprocess.CompletedProcess[str]:
        """Runs a script of bash with -e. Raises Unavailable if the guest does not respond, or is silent for so long."""
        try:
            with socket.create_connection((self.address, COMMAND_PORT), timeout=min(seconds, 10)) as connection:
                connection.settimeout(seconds)
                connection.sendall(script.encode() + b"\0")
                with connection.makefile(errors="replace") as response:
                    output, errors, status = response.read().rsplit("\0", 2)
            return subprocess.CompletedProcess(script, int(status), output, errors)
        except (OSError, ValueError) as error:
            raise Unavailable(f"{self.name} did not complete `{script}`: {error}") from error

    def run(self, script: str, seconds: float = 120) -> str:
        """Returns the output of a script that must succeed."""
        result = self.attempt(script, seconds)
        if result.returncode:
            raise Unavailable(f"`{script}` exited with {result.returncode} on {self.name}:\n{result.stdout[-3000:]}{result.stderr[-3000:]}")
        return result.stdout.strip()


def cut_power(*guests: Guest) -> None:
    """All lose their power at one moment. A disk keeps what the guest's kernel has sent to it."""
    for kernel in [kernel for guest in guests if (kernel := guest.kernel())]:
        os.kill(kernel, signal.SIGKILL)
    eventually("the guests have ended", lambda: not any(guest.launcher() for guest in guests))


class Network:
    def __init__(self, folder: Path) -> None:
        self.namespace = Path(f"/run/netns/uml{zlib.crc32(bytes(folder))}")

    def create(self) -> None:
        run("ip", "netns", "add", self.namespace.name)
        self.enter()
        # A bridge without an address of its own changes it with each new port.
        links = ["link set lo up", "link add br0 address 02:00:00:00:00:01 up type bridge", f"address add {BRIDGE_ADDRESS}/24 dev br0"]
        run("ip", "-batch", "-", input="\n".join(links))
        run("nft", "-f", "-", input=FILTER + "\n")

    def enter(self) -> None:
        """Moves this thread, and the threads and processes that it starts later. Guests are reachable only from there."""
        with self.namespace.open() as namespace:
            os.setns(namespace, os.CLONE_NEWNET)

    def drop(self, directions: Iterable[tuple[Guest, Guest]]) -> None:
        """Drops all that the first of each pair sends to the second."""
        elements = ", ".join(f'"{sender.port}" . "{receiver.port}"' for sender, receiver in directions)
        run("nft", f"add element bridge links cut {{ {elements} }}")

    def mend(self) -> None:
        run("nft", "flush set bridge links cut")

    def remove(self) -> None:
        attempt("ip", "netns", "delete", self.namespace.name)
