"""Runs a command so that it neither sees nor disturbs the instances of other jobs, or a cluster of the user."""

import contextlib
import ctypes
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

CLONE_NEWNS = 0x20000
MS_BIND = 0x1000
MS_REC = 0x4000
MS_SLAVE = 0x80000
PR_SET_CHILD_SUBREAPER = 36
CLEANUP_SECONDS = 30

libc = ctypes.CDLL(None, use_errno=True)


def check(result: int, action: str) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), f"failed to {action}: {os.strerror(ctypes.get_errno())}")


def mount(source: str, target: str, kind: str = "", flags: int = 0, options: str = "") -> None:
    result = libc.mount(source.encode(), target.encode(), kind.encode(), ctypes.c_ulong(flags), options.encode())
    check(result, f"mount {target}")


def enter_private_run() -> None:
    """Gives this process an empty /run, where instances and network namespaces live. Only systemd and the resolver remain."""
    kept = {"systemd", "dbus"}
    resolver = Path("/etc/resolv.conf").resolve()
    if resolver.is_relative_to("/run"):
        kept.add(resolver.parts[2])
    kept = {name for name in kept if Path("/run", name).is_dir()}

    check(libc.unshare(CLONE_NEWNS), "create a mount namespace")
    mount("", "/", flags=MS_REC | MS_SLAVE)
    outer = os.open("/run", os.O_PATH)
    mount("tmpfs", "/run", "tmpfs", options="mode=755")
    os.mkdir("/run/lock")
    for name in kept:
        os.mkdir(f"/run/{name}")
        mount(f"/proc/self/fd/{outer}/{name}", f"/run/{name}", flags=MS_BIND | MS_REC)
    os.close(outer)


def leaked_mounts() -> list[str]:
    # The mounts below the covered /run are still listed, but their paths do not exist.
    targets = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    return [target for target in targets if target.startswith("/run/coracle/") and os.path.lexists(target)]


def children() -> list[int]:
    return [int(child) for child in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()]


def reap() -> bool:
    """Collects the children that have ended, and returns whether any is left."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0] != 0:
            pass
    except ChildProcessError:
        return False
    return True


def kill_descendants() -> None:
    """Each round reaches the next generation. Only children get the signal, because their IDs cannot be reused meanwhile."""
    # A process that waits for a stalled disk cannot be killed.
    deadline = time.monotonic() + CLEANUP_SECONDS
    while reap() and time.monotonic() < deadline:
        for child in children():
            os.kill(child, signal.SIGKILL)
        time.sleep(0.01)


def ignore_interruptions() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)


def stop(child: int) -> None:
    """Gives an interrupted command the time to remove its hosts."""
    ignore_interruptions()
    with contextlib.suppress(ProcessLookupError, ChildProcessError):
        os.kill(child, signal.SIGTERM)
        deadline = time.monotonic() + CLEANUP_SECONDS
        while not os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT) and time.monotonic() < deadline:
            time.sleep(0.05)


def run(command: Sequence[str]) -> bool:
    """Returns whether the command succeeded and left no mount. No process of it outlives the call.

    This changes the calling process, which adopts the command's orphans, so that its resource usage covers all of them.
    """
    enter_private_run()
    check(libc.prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1)), "adopt orphans")
    # Python ignores these two signals, and a program would inherit that.
    child = os.posix_spawnp(command[0], command, os.environ, setsigdef=[signal.SIGPIPE, signal.SIGXFSZ])
    try:
        ended, status = os.wait()
        while ended != child:
            ended, status = os.wait()
        leaked = leaked_mounts()
    except KeyboardInterrupt:
        stop(child)
        raise
    finally:
        kill_descendants()
    if os.WIFSIGNALED(status):
        print(f"{command[0]} was ended by signal {os.WTERMSIG(status)}", file=sys.stderr)
    if leaked:
        print("mounts left behind:", *leaked, sep="\n", file=sys.stderr)
    return status == 0 and not leaked
