"""Threads and programs that end together, as the parts of k3s's one process do. Containers outlive them."""

import http.client
import os
import subprocess
import threading
import time
import traceback

TRANSIENT = (OSError, http.client.HTTPException, subprocess.CalledProcessError)
WITH_PARENT = ["setpriv", "--pdeathsig", "KILL"]


def log(message):
    print(message, flush=True)


def spawn(function, *arguments):
    def run():
        try:
            function(*arguments)
        except Exception:
            traceback.print_exc()
            os._exit(1)

    threading.Thread(target=run, daemon=True).start()


def daemon(command, output=None):
    """`command` is split at white space."""
    words = command.split()

    def run():
        status = subprocess.call([*WITH_PARENT, *words], stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        raise RuntimeError(f"{words[0]} exited with status {status}")

    spawn(run)


def retry(function, interval=1):
    while True:
        try:
            return function()
        except TRANSIENT as error:
            log(f"retrying {function.__qualname__}: {error!s:.300}")
            time.sleep(interval)


def every(interval, function):
    def run():
        while True:
            retry(function, min(interval, 5))
            time.sleep(interval)

    spawn(run)
