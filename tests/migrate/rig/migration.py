"""`coracle migrate` as its user runs it."""

import contextlib
import json
import re
import subprocess
import time

from .commands import Failure, eventually, expect
from .witnesses import running_systems

WORKER = "coracle-migrate.service"
JOURNAL = "/var/lib/coracle-migration/journal.json"
# Not on PATH: the command has to install itself.
DOWNLOAD = "/root/coracle"
LEFTOVERS = {
    "k3s": r"^[:-].*?\b(KUBE-[A-Z]|FLANNEL-|CNI-).*|^cni0\b|^flannel\.1\b|.*containerd.*",
    "coracle": r"^table \w+ coracle.*|.*/coracle[/ ].*",
}


class Command:
    """Runs in the background, with its output in a file."""

    def __init__(self, host, *arguments):
        self.name, self.file = f"{host.name}: coracle migrate {' '.join(arguments)}", host.folder / f"command-{time.time_ns()}.log"
        with self.file.open("w") as output:
            command = host.command(DOWNLOAD, "migrate", *arguments)
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True)

    def is_running(self):
        return self.process.poll() is None

    def wait(self, succeeds=True):
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(900)
        output, status = self.file.read_text(), self.process.returncode
        expect(status is not None and (status == 0) == succeeds, f"{self.name}: exit status {status}\n{output}")
        return output

    def line_for_others(self):
        """The arguments of the command that it prints."""
        def search():
            return re.search(r"coracle migrate (--join .*)\n", self.file.read_text())

        eventually("the line for the other machines is printed", lambda: search() or not self.is_running(), 600)
        if not search():
            raise Failure(f"{self.name} printed no line for the other machines:\n{self.file.read_text()}")
        return search()[1].split()


def current_step(host, journal=JOURNAL):
    with contextlib.suppress(FileNotFoundError):
        return json.loads(host.path(journal).read_text())["step"]
    return None


def expect_only(host, system):
    """It runs, and the other has left no process, mount, link or rule."""
    def is_alone():
        state = host.run("sh", "-ec", "iptables-save; nft list tables; ls /sys/class/net; ps -eo args; findmnt -lno TARGET")
        left = [found[0] for found in re.finditer(LEFTOVERS["k3s" if system == "coracle" else "coracle"], state, re.MULTILINE)]
        return expect(running_systems(host) == {system} and not left, f"running: {running_systems(host)}, left: {left[:8]}")

    eventually(f"only {system} is on {host.name}", is_alone, 60)
