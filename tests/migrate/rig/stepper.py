"""Holds the worker of `coracle migrate` in a chosen step, however short that is.

The worker waits at its start for the lock of its log. From then on the kernel stops it after each of its writes to the log or the journal
(F_NOTIFY in fcntl(2)), and it continues only if that is not the chosen moment.
"""

import contextlib
import fcntl
import os
import signal
import time
from pathlib import Path

from .commands import eventually, expect
from .migration import JOURNAL, WORKER, current_step

POLL_INTERVAL = 0.03
TIMEOUT = 900


class Stepper:
    """Enter it before the command starts. The worker runs freely after the `with` block."""

    def __init__(self, host):
        self.host, self.journal, self.pid = host, host.path(JOURNAL), None

    def __enter__(self):
        self.journal.parent.mkdir(0o700, exist_ok=True)
        self.folder, self.log = os.open(self.journal.parent, os.O_RDONLY), self.journal.with_name("log").open("a")
        self._hold_next_worker()
        return self

    def __exit__(self, *_):
        os.close(self.folder)
        self.log.close()
        if self.pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGCONT)

    def _hold_next_worker(self):
        fcntl.flock(self.log, fcntl.LOCK_EX)
        self.pid = None

    def _attach(self, command):
        def find():
            return [pid for pid in self.host.service_processes(WORKER) if "--resume" in Path(f"/proc/{pid}/cmdline").read_text()]

        found = eventually("the worker starts", lambda: find() or command.process.poll() == 1)
        expect(found is not True, f"{command.name} failed:\n{command.file.read_text()}")
        (self.pid,) = found
        fcntl.fcntl(self.folder, fcntl.F_SETSIG, signal.SIGSTOP)
        fcntl.fcntl(self.folder, fcntl.F_SETOWN, self.pid)
        fcntl.fcntl(self.folder, fcntl.F_NOTIFY, fcntl.DN_MODIFY | fcntl.DN_MULTISHOT)
        fcntl.flock(self.log, fcntl.LOCK_UN)

    def _run_until(self, is_reached, seconds):
        end, status = time.monotonic() + seconds, Path(f"/proc/{self.pid}/status")
        while time.monotonic() < end:
            expect(status.exists(), f"the worker has exited:\n{Path(self.log.name).read_text()}")
            if "State:\tT" in status.read_text():
                if is_reached():
                    return True
                os.kill(self.pid, signal.SIGCONT)
            time.sleep(max(0, min(POLL_INTERVAL, end - time.monotonic())))
        return False

    def _unrecorded_step(self):
        return current_step(self.host, f"{JOURNAL}.tmp")

    def run_to(self, command, step):
        """Returns when the journal names the step, and none of its work is done."""
        def has_begun():
            expect(command.process.poll() != 1, f"{command.name} failed before {step}:\n{command.file.read_text()}")
            return current_step(self.host) == step and not self._unrecorded_step()

        if not self.pid:
            self._attach(command)
        expect(self._run_until(has_begun, TIMEOUT), f"{step} was not reached:\n{Path(self.log.name).read_text()}")

    def run_for(self, seconds=TIMEOUT):
        """Returns True, earlier, when all the work of the step is done but not yet recorded."""
        return self._run_until(lambda: self._unrecorded_step() not in (None, current_step(self.host)), seconds)

    def kill(self):
        """As the OOM killer does it: systemd has to end the children."""
        os.kill(self.pid, signal.SIGKILL)
        self._hold_next_worker()

    def cut_power(self):
        self.host.power_cut()
        self._hold_next_worker()
        self.host.boot()
