"""Port 6444 of the loopback address, which leads to the first server that accepts a connection (pkg/agent/loadbalancer)."""

import contextlib
import socket

from .processes import spawn


def copy(source, target):
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def forward(client, servers):
    with client:
        for address in servers:
            with contextlib.suppress(OSError), socket.create_connection((address, 6443), 10) as server:
                server.settimeout(None)
                spawn(copy, client, server)
                return copy(server, client)


def start(servers):
    """The caller may change the list."""
    listener = socket.create_server(("127.0.0.1", 6444))

    def accept():
        while True:
            spawn(forward, listener.accept()[0], list(servers))

    spawn(accept)
