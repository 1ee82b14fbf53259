"""Isolation, commands and the runner that the tests of pushed images share."""

import os
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from contextlib import contextmanager
from pathlib import Path

TESTS = Path(__file__).resolve().parent.parent
MIB = 1 << 20
# Generous, because the tests also run on an unoptimized binary and busy cores.
DEADLINE = 180
POLL_INTERVAL = 0.2
# The clients keep their sockets, locks and caches here, and the tests must not meet those of the machine.
PRIVATE_FOLDERS = ["/run", "/dev/shm", "/var/lib/containers", "/etc/cni"]


def isolate(profile="release", packages=()):
    """Runs the script again in network and mount namespaces of its own, with none of the caller's settings for clients."""
    if "REGISTRY_TESTS_ISOLATED" in os.environ:
        return
    if os.geteuid():
        sys.exit(f"{sys.argv[0]}: needs root")
    script = '. "$1"; coracle_binary "$2"; install_packages "${@:3}" >&2; install_kubectl; echo "$PATH"'
    command = ["bash", "-ec", script, sys.argv[0], TESTS / "support/install.sh", profile, *packages]
    found = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    if found.returncode:
        sys.exit(found.returncode)
    binary, path = found.stdout.splitlines()
    kept = {name: os.environ[name] for name in ("KILLS", "SEED", "SIZE", "ROUNDS") if name in os.environ}
    cache = os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")
    own = {"CORACLE_BIN": binary, "PATH": path, "GOCACHE": f"{cache}/go-build", "REGISTRY_TESTS_ISOLATED": "1"}
    os.execvpe("unshare", ["unshare", "--net", "--mount", sys.executable, "-B", "-u", *sys.argv], kept | own)


@contextmanager
def workspace():
    """Yields a temporary folder, which is also the home of the clients."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for folder in filter(os.path.isdir, PRIVATE_FOLDERS):
        run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", folder)
    with tempfile.TemporaryDirectory(prefix="coracle-registry.", dir="/var/tmp") as work:
        os.environ |= {"HOME": work, "TMPDIR": work}
        yield Path(work)


@contextmanager
def uninterrupted():
    """Ignores Ctrl-C and SIGTERM meanwhile, so that a removal leaves nothing behind."""
    previous = {number: signal.signal(number, lambda *_: None) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def attempt(*command, timeout=3 * DEADLINE, env=None, **options):
    """Runs a command that may fail. `env` adds to the environment."""
    if "input" not in options:
        options.setdefault("stdin", subprocess.DEVNULL)
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=timeout, env=os.environ | (env or {}), **options)


def run(*command, **options):
    """Returns the standard output of a command that must succeed."""
    result = attempt(*command, **options)
    output = result.stdout[-3000:] + result.stderr[-3000:]
    assert result.returncode == 0, f"{' '.join(result.args)} exited with {result.returncode}:\n{output}"
    return result.stdout.strip()


@contextmanager
def background(command, log, env=None):
    """Yields a process, and ends it afterwards."""
    with open(log, "a") as output:
        environment = os.environ | (env or {})
        process = subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment)
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(30)
        finally:
            process.kill()


class Unavailable(Exception):
    """A failure that may pass, unlike an AssertionError."""


def eventually(what, function, seconds=DEADLINE):
    """Returns the first true result of a function, which may raise Unavailable until then."""
    end = time.monotonic() + seconds
    while True:
        try:
            last = function()
            if last:
                return last
        except Unavailable as error:
            last = error
        assert time.monotonic() < end, f"not within {seconds} s: {what} (last result: {last})"
        time.sleep(POLL_INTERVAL)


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
