"""Runs commands in a guest over virtio-serial ports, so that they do not depend on the network under test.

A frame is a type byte, the length of the payload (32 bits, little endian) and the payload. The other end is guest/agent.
"""
import contextlib
import fcntl
import os
import select
import struct
import time

from .host import Unreachable, locked
from .settings import AGENT_PORTS, BOOT_TIMEOUT

SYNC, EXECUTE, STDIN, STDIN_CLOSED = b"S", b"E", b"I", b"C"
AGENT_STARTED, STDOUT, STDERR, EXIT = b"B", b"O", b"R", b"X"
HEADER = struct.Struct("<cI")

TIMED_OUT = 124
POLL_INTERVAL = 0.5
SYNC_RETRY_DELAY = 2
STDIN_CHUNK = 60_000
SOCKET_CHUNK = 1 << 16
MAX_UNSENT = 1 << 18
# The agent skips zeros between frames. These are enough to complete any frame that an interrupted command left unfinished.
PADDING = bytes(70_000)


class Channel:
    """A non-blocking connection to one port of the agent."""

    def __init__(self, name, connection):
        connection.setblocking(False)
        self.name, self.connection = name, connection
        self.unsent = self.received = b""

    def send(self, kind, payload=b""):
        self.unsent += HEADER.pack(kind, len(payload)) + payload

    def poll(self, stdin=None):
        """Sends and receives what is possible. Returns whether `stdin` is readable and there is room for its data."""
        sources = [self.connection] + ([stdin] if stdin and len(self.unsent) < MAX_UNSENT else [])
        readable, writable, _ = select.select(sources, [self.connection] if self.unsent else [], [], POLL_INTERVAL)
        try:
            if writable:
                self.unsent = self.unsent[self.connection.send(self.unsent[:SOCKET_CHUNK]):]
            data = self.connection.recv(SOCKET_CHUNK) if self.connection in readable else None
        except OSError:
            data = b""
        if data == b"":
            raise Unreachable(f"{self.name} has stopped")
        self.received += data or b""
        return stdin in readable

    def synchronize(self, timeout):
        """Waits until the agent echoes a random value, and discards what earlier commands left before it."""
        nonce, deadline, next_attempt = os.urandom(16), time.monotonic() + timeout, 0
        while nonce not in self.received:
            now = time.monotonic()
            if now > deadline:
                raise Unreachable(f"{self.name}: no response from the agent within {timeout:.0f} s; see: rig console {self.name}")
            if not self.unsent and now >= next_attempt:
                self.send(SYNC, nonce)
                next_attempt = now + SYNC_RETRY_DELAY
            self.poll()
        self.received = self.received.partition(nonce)[2]

    def frames(self):
        while len(self.received) >= HEADER.size:
            kind, length = HEADER.unpack_from(self.received)
            end = HEADER.size + length
            if len(self.received) < end:
                return
            payload, self.received = self.received[HEADER.size:end], self.received[end:]
            yield kind, payload

    def run(self, argv, stdin, outputs, timeout):
        """The exit code of the command, or None after the timeout."""
        self.send(EXECUTE, b"\0".join(map(os.fsencode, argv)))
        if not stdin:
            self.send(STDIN_CLOSED)
        start = time.monotonic()
        while not timeout or time.monotonic() - start < timeout:
            if self.poll(stdin):
                data = os.read(stdin.fileno(), STDIN_CHUNK)
                self.send(STDIN if data else STDIN_CLOSED, data)
                stdin = stdin if data else None
            for kind, payload in self.frames():
                if kind == AGENT_STARTED:
                    raise Unreachable(f"{self.name} has rebooted")
                if kind == EXIT:
                    return int(payload)
                if output := outputs.get(kind):
                    output.write(payload)
                    output.flush()
        return None


@contextlib.contextmanager
def reserve_port(machine):
    """The name of a free port. If all are busy, waits for the last one."""
    for port in (f"a{number}" for number in range(AGENT_PORTS)):
        with open(machine.dir / f"{port}.lock", "w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            yield port
            return
    with locked(machine.dir / f"{port}.lock"):
        yield port


def execute(machine, argv, stdin=None, stdout=None, stderr=None, timeout=None, sync_timeout=BOOT_TIMEOUT):
    """Runs a program in the guest and returns its exit code. The streams are binary files."""
    with reserve_port(machine) as port, machine.connect(port) as connection:
        channel, unfinished = Channel(machine.name, connection), machine.dir / f"{port}.dirty"
        if unfinished.exists():
            channel.unsent = PADDING
        unfinished.touch()
        channel.synchronize(sync_timeout)
        code = channel.run(argv, stdin, {STDOUT: stdout, STDERR: stderr}, timeout)
        if code is None:
            return TIMED_OUT
        unfinished.unlink()
        return code
