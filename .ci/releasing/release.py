"""The inputs of a release."""
import subprocess
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .signing import Key

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[1]
DESCRIPTION = "Kubernetes you can carry: one static binary that is a whole cluster"


class ReleaseError(Exception):
    """A fault of the inputs or of a tool, for the person who makes the release."""


@dataclass(frozen=True)
class Architecture:
    """One architecture and its name in each tool."""

    name: str
    rust: str
    go: str
    variant: str | None
    nfpm: str
    machine: str
    elf_machine: int

    @property
    def binary(self) -> str:
        return f"coracle-linux-{self.name}"


ARCHITECTURES = {arch.name: arch for arch in (
    Architecture("amd64", "x86_64-unknown-linux-gnu", "amd64", None, "amd64", "x86_64", 62),
    Architecture("arm64", "aarch64-unknown-linux-gnu", "arm64", None, "arm64", "aarch64", 183),
    Architecture("armv7", "armv7-unknown-linux-gnueabihf", "arm", "v7", "arm7", "arm", 40),
)}


@dataclass(frozen=True)
class Release:
    """Everything except the binaries that determines the bytes of a release."""

    version: str
    url: str
    key: Key
    commit: str
    # The time of the commit, which every timestamp in the release takes.
    epoch: int
    maintainer: str
    # The digests of the pinned images, by the name of their program.
    image_digests: dict[str, str]
    fast: bool
    nfpm: Path

    @property
    def timestamp(self) -> str:
        return datetime.fromtimestamp(self.epoch, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def run(*command: str | Path, data: bytes | None = None, env: dict[str, str] | None = None) -> bytes:
    """Runs a program in the checkout and returns its output. Its errors go to the terminal."""
    result = subprocess.run(command, cwd=CHECKOUT, input=data or b"", stdout=subprocess.PIPE, env=env, check=False)
    if result.returncode != 0:
        raise ReleaseError(f"`{' '.join(map(str, command))}` failed with exit code {result.returncode}")
    return result.stdout
