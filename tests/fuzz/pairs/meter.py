"""The memory and processor time of processes, read from outside, so that any build of any version can be measured."""
import contextlib
import os
import signal
import threading
from pathlib import Path

from hosts import eventually

POLL_INTERVAL = 0.05
# Idle is this many polls in a row in which no thread is runnable or waits for the disk, which also holds on a loaded machine.
IDLE_POLLS = 4


class Fault(Exception):
    """Objects cost more than they may, or did not work."""


def wait_for(what, condition):
    return eventually(what, condition, interval=POLL_INTERVAL)


def stat(folder):
    return Path(folder, "stat").read_text().rpartition(")")[2].split()


def usage(pid):
    """MiB of anonymous memory and seconds of CPU."""
    resident, shared = Path(f"/proc/{pid}/statm").read_text().split()[1:3]
    fields = stat(f"/proc/{pid}")
    if fields[0] == "Z":
        raise ProcessLookupError(pid)
    return (int(resident) - int(shared)) * os.sysconf("SC_PAGESIZE") >> 20, sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")


def is_busy(pid):
    for thread in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if stat(f"/proc/{pid}/task/{thread}")[0] in "RD":
                return True
    return False


def settle(processes):
    idle = 0

    def is_idle():
        nonlocal idle
        idle = 0 if any(map(is_busy, processes.values())) else idle + 1
        return idle >= IDLE_POLLS

    wait_for("the processes to become idle", is_idle)


class Meter:
    """A block in which each process may grow by `mib` and use `seconds` of CPU. An excess kills them and raises a Fault."""

    def __init__(self, stage, processes, mib, seconds):
        self.stage, self.processes, self.allowed = stage, processes, (mib, seconds)
        self.before = {name: usage(pid) for name, pid in processes.items()}
        self.costs = dict.fromkeys(processes, (0, 0))
        self.ended, self.done = None, threading.Event()
        self.thread = threading.Thread(target=self.watch)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, _kind, error, _traceback):
        self.done.set()
        self.thread.join()
        self.sample()
        for name, (mib, seconds) in self.costs.items():
            if self.exceeds(name):
                allowed = f"{self.allowed[0]} MiB and {self.allowed[1]:.1f} s"
                raise Fault(f"{self.stage} cost the {name} at least {mib} MiB and {seconds:.1f} s; allowed are {allowed}")
        if self.ended and not isinstance(error, Fault):
            raise Fault(f"the {self.ended} exited during {self.stage}")

    def exceeds(self, name):
        return any(cost > allowed for cost, allowed in zip(self.costs[name], self.allowed, strict=True))

    def sample(self):
        for name, pid in self.processes.items():
            try:
                mib, seconds = (now - before for now, before in zip(usage(pid), self.before[name], strict=True))
                self.costs[name] = max(mib, self.costs[name][0]), seconds
            except OSError:
                self.ended = self.ended or name

    def watch(self):
        while not self.done.wait(POLL_INTERVAL):
            self.sample()
            if any(map(self.exceeds, self.processes)):
                return kill(self.processes)


def kill(processes):
    for pid in processes.values():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
