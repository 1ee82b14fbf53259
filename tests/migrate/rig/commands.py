"""Running commands, and waiting for conditions."""

import http.client
import subprocess
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent.parent
POLL_INTERVAL = 0.5


class Failure(Exception):
    pass


def run(*command, stdin="", check=True, timeout=900, label=None):
    """Returns the standard output."""
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, errors="replace", timeout=timeout)
    if check and result.returncode:
        raise Failure(f"{label or ' '.join(map(str, command))}: exit status {result.returncode}\n{result.stdout}{result.stderr}")
    return result.stdout


def eventually(what, condition, seconds=300):
    """Returns the first true result of `condition`."""
    start = time.monotonic()
    while True:
        try:
            if last := condition():
                return last
        except (Failure, OSError, http.client.HTTPException) as error:
            last = error
        waited = time.monotonic() - start
        if waited > seconds:
            raise Failure(f"not within {seconds} s: {what}: {last}")
        time.sleep(POLL_INTERVAL + min(waited / 15, 3))


def expect(condition, message):
    if not condition:
        raise Failure(message)
    return True
