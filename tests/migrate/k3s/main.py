"""`k3s server` and `k3s agent`, for the settings in settings.py. Each module names the package of k3s whose effects it reproduces."""

import os
import signal
import socket
import time
from pathlib import Path

from . import agent, server, supervisor
from .processes import log, spawn
from .settings import Settings


def notify(path):
    log("k3s is up and running")
    if path:
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"READY=1\n", path)


def main():
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    systemd = os.environ.pop("NOTIFY_SOCKET", None)
    # Memory is cheaper than the CPU time of a start.
    os.environ["GOGC"] = "400"
    settings = Settings(os.environ.pop("RIG_ARGUMENTS").splitlines())
    Path("/proc/self/comm").write_text(f"k3s-{settings.role}")
    if settings.role == "server":
        api = server.start(settings)
        notify(systemd)
        spawn(agent.start, settings, supervisor.node_files(api, **agent.identity(settings)))
        server.start_controllers(settings, api)
    else:
        agent.start(settings, supervisor.request(settings, "node", agent.identity(settings)))
        notify(systemd)
    # Handlers run only in this thread, which a signal to another one does not wake.
    while True:
        time.sleep(0.2)
