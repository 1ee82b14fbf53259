"""The workspace and the runner that the tests of pushed images share."""

import os
import sys
import tempfile
import time
import traceback
from contextlib import contextmanager
from pathlib import Path

from hosts import isolate, prepare, run

MIB = 1 << 20
# The clients keep their sockets, locks and caches here, and the tests must not meet those of the machine.
PRIVATE_FOLDERS = ["/run", "/dev/shm", "/var/lib/containers", "/etc/cni"]


@contextmanager
def workspace(profile="release", *packages):
    """Isolates the script from the caller's settings for clients, and yields a temporary folder that is also their home."""
    prepare(profile, *packages)
    isolate("KILLS", "LAYERS", "SEED", "SIZE", "ROUNDS")
    os.environ["GOCACHE"] = f"{os.environ.pop('XDG_CACHE_HOME', Path.home() / '.cache')}/go-build"
    for folder in filter(os.path.isdir, PRIVATE_FOLDERS):
        run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", folder)
    with tempfile.TemporaryDirectory(prefix="coracle-registry.", dir="/var/tmp") as work:
        os.environ |= {"HOME": work, "TMPDIR": work}
        yield Path(work)


def setting(name, default):
    """Returns a positive number from the environment."""
    value = os.environ.get(name, str(default))
    if not value.isdecimal() or int(value) == 0:
        sys.exit(f"{sys.argv[0]}: {name} is {value!r}; use a positive number such as {default}")
    return int(value)


def assert_equal(actual, expected, what):
    assert actual == expected, f"{what}: expected {expected!r}, got {actual!r}"


def select(checks):
    """Returns the functions that the command line names, or all of them."""
    by_name = {check.__name__.replace("_", "-"): check for check in checks}
    for name in sys.argv[1:]:
        if name not in by_name:
            sys.exit(f"{sys.argv[0]}: no check {name}; there are: {' '.join(by_name)}")
    return {name: by_name[name] for name in sys.argv[1:] or by_name}


def run_checks(checks, call):
    """Passes each name and function to `call`, prints the closing line, and returns the exit status."""
    failed = 0
    for name, check in checks.items():
        begin = time.monotonic()
        try:
            call(name, check)
            print(f"ok      {name} ({time.monotonic() - begin:.0f} s)")
        except Exception:
            failed += 1
            print(f"FAILED  {name}\n{traceback.format_exc(limit=-4)}")
    print(f"{len(checks) - failed} passed, {failed} failed")
    return int(failed > 0)
