"""Waiting for a guest to boot, rebooting it and shutting it down."""
import contextlib
import io
import time

from . import agent
from .host import RigError, Unreachable
from .settings import BOOT_TIMEOUT

POLL_INTERVAL = 0.3


def output_of(machine, script, **timeouts):
    output = io.BytesIO()
    agent.execute(machine, ["sh", "-c", script], stdout=output, **timeouts)
    return output.getvalue().decode(errors="replace").strip()


def boot_id(machine):
    return output_of(machine, "cat /proc/sys/kernel/random/boot_id", timeout=30, sync_timeout=5)


def wait_for_boot(machine, previous_boot=None):
    """Returns the state of systemd once it has finished starting, such as "running" or "degraded"."""
    deadline = time.monotonic() + BOOT_TIMEOUT
    while time.monotonic() < deadline:
        try:
            if not previous_boot or boot_id(machine) not in ("", previous_boot):
                return output_of(machine, "systemctl is-system-running --wait", timeout=BOOT_TIMEOUT)
        except Unreachable as error:
            if not machine.is_running():
                raise Unreachable(f"{error}; see: rig console {machine.name}") from error
        time.sleep(POLL_INTERVAL)
    raise Unreachable(f"{machine.name} did not boot within {BOOT_TIMEOUT:.0f} s; see: rig console {machine.name}")


def begin_reboot(machine):
    """Returns the id of the boot that ends."""
    current = boot_id(machine)
    agent.execute(machine, ["systemctl", "--no-block", "reboot"])
    return current


def halt(machine):
    with contextlib.suppress(Unreachable):
        agent.execute(machine, ["systemctl", "poweroff"])
    if not machine.wait_for_exit(BOOT_TIMEOUT):
        raise RigError(f"{machine.name} did not shut down within {BOOT_TIMEOUT:.0f} s")
