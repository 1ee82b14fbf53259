"""Commands, waiting, and the clusters of tests/hosts, for the suites and benchmarks in Python."""

import ctypes
import os
import re
import signal
import ssl
import subprocess
import sys
import threading
import time
from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import IO, Any, Self, TypeVar

TESTS = Path(__file__).resolve().parent.parent
# It only detects a hang, also on busy cores.
DEADLINE = 180
POLL_INTERVAL = 0.2
Result = TypeVar("Result")


class Unavailable(Exception):
    """A failure that may pass, which `eventually` therefore tolerates."""


def eventually(what: str, function: Callable[[], Result], seconds: float = DEADLINE, interval: float = POLL_INTERVAL) -> Result:
    """Returns the first true result of a function, or raises TimeoutError."""
    end = time.monotonic() + seconds
    while True:
        try:
            if last := function():
                return last
        except Unavailable as error:
            last = error
        if time.monotonic() >= end:
            raise TimeoutError(f"not within {seconds} s: {what} (last result: {last})")
        time.sleep(interval)


def attempt(
    *command: object, timeout: float | None = 3 * DEADLINE, env: dict[str, str] | None = None, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Runs a command that may fail. `env` adds to the environment."""
    if "input" not in options:
        options.setdefault("stdin", subprocess.DEVNULL)
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=timeout, env=os.environ | (env or {}), **options)


def run(*command: object, **options: Any) -> str:
    """Returns the standard output of a command that must succeed."""
    result = attempt(*command, **options)
    if result.returncode:
        raise RuntimeError(f"{' '.join(result.args)} exited with {result.returncode}:\n{result.stdout[-3000:]}{result.stderr[-3000:]}")
    return result.stdout.strip()


@contextmanager
def background(command: Sequence[object], output: IO[str] | int = sys.stderr) -> Iterator[subprocess.Popen[bytes]]:
    """Yields a process, and ends it afterwards."""
    with subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process:
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(30)
            finally:
                process.kill()


def prepare(profile: str, *packages: str) -> None:
    """Installs kubectl and Debian's packages, and sets CORACLE_BIN to the build of a profile unless it names another binary."""
    script = '. "$1"; require_root; coracle_binary "$2"; install_packages iproute2 "${@:3}" >&2; install_kubectl; echo "$PATH"'
    command = ["bash", "-ec", script, sys.argv[0], TESTS / "support/install.sh", profile, *packages]
    found = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    if found.returncode:
        sys.exit(found.returncode)
    os.environ["CORACLE_BIN"], os.environ["PATH"] = found.stdout.splitlines()
    # Unlike the default action, an exception removes the clusters.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def isolate(*variables: str) -> None:
    """Runs the script again in network and mount namespaces of its own, without most of the caller's environment."""
    if "TESTS_ISOLATED" not in os.environ:
        kept = {name: os.environ[name] for name in ("CORACLE_BIN", "HOME", "PATH", "XDG_CACHE_HOME", *variables) if name in os.environ}
        os.execve(TESTS / "hosts", [TESTS / "hosts", "alone", sys.executable, "-B", "-u", *sys.argv], kept | {"TESTS_ISOLATED": "1"})


class Hosts:
    """The cluster in a folder. `wrapper` precedes each call of tests/hosts, and `environment` has its variables."""

    def __init__(self, folder: str | Path, wrapper: Sequence[str] = (), **environment: str) -> None:
        self.folder, self.wrapper, self.environment = Path(folder), wrapper, environment

    def hosts(self, verb: str, *arguments: object, **options: Any) -> str:
        return run(*self.wrapper, TESTS / "hosts", verb, self.folder, *arguments, env=self.environment, **options)

    @contextmanager
    def running(self, servers: int, agents: int, *flags: str) -> Iterator[Self]:
        try:
            self.hosts("up", servers, agents, *flags)
            yield self
        except Exception:
            self.print_logs()
            raise
        finally:
            # In a session of its own, so that a second Ctrl-C does not reach it.
            with uninterrupted():
                self.hosts("down", start_new_session=True)

    def print_logs(self) -> None:
        for log in sorted([*self.folder.glob("*/log"), *self.folder.glob("*.log")]):
            lines = [line for line in log.read_text(errors="replace").splitlines() if " INFO " not in line]
            print(f"-- {log.relative_to(self.folder)}", *(line[:300] for line in lines[-6:]), sep="\n")

    def data(self, host: str) -> Path:
        return self.folder / host / "data"

    def pid(self, host: str) -> int:
        return int((self.data(host) / "server/coracle.pid").read_text())

    def kubectl(self, *arguments: object, **options: Any) -> str:
        files = ["--kubeconfig", self.folder / "kubeconfig", "--cache-dir", self.folder / "cache"]
        return run(*self.node, "kubectl", *files, *arguments, **options)

    @cached_property
    def node(self) -> list[str]:
        """The prefix of a command that runs in the network of s1."""
        return ["nsenter", f"--net=/run/netns/{self.hosts('netns', 's1')}"]

    @cached_property
    def bridge(self) -> list[str]:
        """The prefix of a command that runs on the hosts' network, as a client outside the cluster."""
        return ["nsenter", f"--net=/run/netns/{self.hosts('netns', 'bridge')}"]

    def enter_network(self, host: str) -> None:
        """Moves this thread, and the threads and processes that it starts later."""
        with open(f"/run/netns/{self.hosts('netns', host)}") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise RuntimeError(f"failed to enter {namespace.name}: {os.strerror(ctypes.get_errno())}")

    def administrator(self) -> ssl.SSLContext:
        """The settings of a client that trusts the servers and has the administrator's certificate."""
        fields = re.findall(r'([a-z-]+)-data: "?([^\s"]+)', (self.folder / "kubeconfig").read_text())
        pem = {name: b64decode(value).decode() for name, value in fields}
        identity = self.folder / "admin.pem"
        identity.write_text(pem["client-certificate"] + pem["client-key"])
        context = ssl.create_default_context(cadata=pem["certificate-authority"])
        context.load_cert_chain(identity)
        return context


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Ignores Ctrl-C and SIGTERM meanwhile, so that a removal leaves nothing behind. Only the main thread receives them."""
    numbers = (signal.SIGINT, signal.SIGTERM) if threading.current_thread() is threading.main_thread() else ()
    previous = {number: signal.signal(number, lambda *_: None) for number in numbers}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
