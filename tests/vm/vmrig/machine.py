"""One machine: its saved settings, its QEMU process and the sockets of that process."""
import contextlib
import json
import os
import re
import signal
import socket
import time
from pathlib import Path

from .host import RigError, Unreachable, locked
from .settings import MACHINES

CONNECT_TIMEOUT = 10
CONNECT_RETRY_DELAY = 0.05


def start_time(pid):
    """When a live process started, or None. Together with the pid it identifies a process even if pids are reused."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    except OSError:
        return None
    return None if fields[0] in "ZX" else int(fields[19])


class Machine:
    def __init__(self, name):
        """`config` is empty if the machine does not exist yet."""
        if not re.fullmatch(r"[a-z][a-z0-9-]{0,30}", name):
            raise RigError(f"invalid machine name {name!r}: use a lowercase letter and up to 30 lowercase letters, digits or hyphens")
        self.name, self.dir = name, MACHINES / name
        self.config_file, self.disk = self.dir / "vm.json", self.dir / "disk.qcow2"
        self.config = json.loads(self.config_file.read_text()) if self.config_file.exists() else {}

    @classmethod
    def existing(cls, name):
        machine = cls(name)
        if not machine.config:
            raise RigError(f"no machine named {name}")
        return machine

    @classmethod
    def all(cls):
        return [cls(path.parent.name) for path in sorted(MACHINES.glob("*/vm.json"))]

    def networks(self):
        return [] if self.config["net"] == ["none"] else [int(number) for number in self.config["net"]]

    def tap(self, network):
        return f"t{self.config['id']}n{network}"

    def mac(self, network):
        return f"52:54:00:77:{network:02x}:{self.config['id']:02x}"

    def address(self):
        return f"10.77.{self.networks()[0]}.{self.config['id']}" if self.networks() else "-"

    def save(self, pid):
        self.config.update(pid=pid, birth=start_time(pid))
        self.config_file.write_text(json.dumps(self.config))

    def is_running(self):
        return self.config.get("birth") is not None and start_time(self.config["pid"]) == self.config["birth"]

    def wait_for_exit(self, timeout=None, kill=False):
        """Returns whether QEMU has exited."""
        if kill and self.is_running():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.config["pid"], signal.SIGKILL)
        start = time.monotonic()
        while self.is_running():
            if timeout is not None and time.monotonic() - start >= timeout:
                return False
            time.sleep(CONNECT_RETRY_DELAY)
        return True

    def cut_power(self):
        self.wait_for_exit(kill=True)

    def connect(self, name):
        deadline = time.monotonic() + CONNECT_TIMEOUT
        while True:
            connection, folder = socket.socket(socket.AF_UNIX), os.open(self.dir, os.O_PATH)
            try:
                # The folder's own path may be too long for a socket address.
                connection.connect(f"/proc/self/fd/{folder}/{name}")
                return connection
            except OSError as error:
                connection.close()
                if not self.is_running():
                    raise Unreachable(f"{self.name} is not running") from error
                if time.monotonic() > deadline:
                    raise Unreachable(f"{self.name}: cannot connect to {name}: {error}") from error
                time.sleep(CONNECT_RETRY_DELAY)
            finally:
                os.close(folder)

    def monitor(self, command, **arguments):
        """Executes a command of the QEMU Machine Protocol."""
        with locked(self.dir / "qmp.lock"), self.connect("qmp") as connection, connection.makefile("rw") as stream:
            for request in ({"execute": "qmp_capabilities"}, {"execute": command, "arguments": arguments}):
                print(json.dumps(request), file=stream, flush=True)
                response = next((message for message in map(json.loads, stream) if message.keys() & {"return", "error"}), None)
                if response is None:
                    raise Unreachable(f"{self.name} stopped during {command}")
                if "error" in response:
                    raise RigError(f"{self.name}: {command}: {response['error']['desc']}")

    def throttle_disk(self, iops=0, bytes_per_second=0):
        """Zero means unlimited."""
        self.monitor("block_set_io_throttle", device="hd0", iops=iops, bps=bytes_per_second, bps_rd=0, bps_wr=0, iops_rd=0, iops_wr=0)
