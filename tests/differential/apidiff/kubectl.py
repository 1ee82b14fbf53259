"""Runs a kubectl command against both servers and compares the output."""
import difflib
import re
import shlex
import subprocess

from .compare import Difference
from .normalize import AGE, GENERATED_SUFFIX, NODE_PORT, normalize

DESCRIBED_TIME = re.compile(r"\w{3}, \d\d \w{3} \d{4} \d\d:\d\d:\d\d [+-]\d{4}")


def check(pair, line, kind="kubectl"):
    outputs = [output(server, pair.namespace, line) for server in pair.servers]
    # The first two lines of a unified diff name the files.
    changes = [] if outputs[0] == outputs[1] else list(difflib.unified_diff(*outputs, n=0))[2:]
    theirs, ours = ([change[1:] for change in changes if change[0] == sign] for sign in "-+")
    command = "kubectl explain" if " explain " in line else line[:40]
    found = [Difference(f"{command}: output differs", "\n".join(theirs), "\n".join(ours))] if theirs or ours else []
    pair.report.add("kubectl", line, kind, found)


def output(server, namespace, line):
    command = ["kubectl", "--kubeconfig", server.kubeconfig, "--namespace", namespace, *shlex.split(line)[1:]]
    result = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    text = GENERATED_SUFFIX.sub("HASH", AGE.sub("AGE", normalize(result.stdout + result.stderr)))
    text = NODE_PORT.sub("PORT", DESCRIBED_TIME.sub("TIME", text.replace(server.address, "SERVER")))
    return [" ".join(row.split()) for row in text.splitlines()] + [f"exit {result.returncode}"]
