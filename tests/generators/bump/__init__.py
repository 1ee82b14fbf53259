"""The steps of `tests/generators/kubernetes`, which checks the arguments and installs the tools.

__main__     runs the steps and prints the list
modules      rewrites the go.mod files
conformance  rewrites the lists of conformance tests; compares the tests and their images
api          compares gates, kinds, fields, roles and the other lists that upstream publishes
code         compares the Go code that Coracle follows by hand
checkout     finds what else in this repository depends on the version
"""

import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import yaml
from upstream import ROOT


class StepError(Exception):
    """A step failed; the others still run."""


def run(*command: str, cwd: Path = ROOT) -> str:
    result = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        lines = [line for line in result.stderr.splitlines() if not line.startswith("go: downloading")]
        raise StepError("\n    ".join([f"`{' '.join(command)}` failed:", *lines[-8:]]))
    return result.stdout


def read_yaml(path: Path) -> Any:
    return yaml.load(path.read_text(), getattr(yaml, "CSafeLoader", yaml.SafeLoader))


def difference(old: Iterable[str], new: Iterable[str]) -> Iterator[str]:
    before, after = set(old), set(new)
    yield from (f"new: {name}" for name in sorted(after - before))
    yield from (f"removed: {name}" for name in sorted(before - after))
