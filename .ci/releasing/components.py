"""The third-party code in a binary: crates, and the libraries of the toolchain."""
import functools
import json
import re
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

from .release import CHECKOUT, Architecture, run

# The names are those in the file that `build` writes.
LIBRARIES = {
    "glibc": "LGPL-2.1-or-later",
    "libseccomp": "LGPL-2.1-only",
    "libgcc": "GPL-3.0-or-later WITH GCC-exception-3.1",
    "rust": "MIT OR Apache-2.0",
}


@dataclass(frozen=True, order=True)
class Crate:
    """A crate from the registry."""

    name: str
    version: str
    licence: str = field(compare=False)
    authors: list[str] = field(compare=False)
    checksum: str = field(compare=False)
    source: Path = field(compare=False)


@functools.cache
def registry_crates() -> dict[tuple[str, str], Crate]:
    locked = tomllib.loads((CHECKOUT / "Cargo.lock").read_text())["package"]
    checksums = {(package["name"], package["version"]): package["checksum"] for package in locked if "checksum" in package}
    found = {}
    for package in json.loads(run("cargo", "metadata", "--quiet", "--locked", "--format-version=1"))["packages"]:
        if package["source"]:
            key = package["name"], package["version"]
            # Old manifests separate alternatives with a slash.
            licence = re.sub(" */ *", " OR ", package["license"] or "")
            found[key] = Crate(*key, licence, package["authors"], checksums[key], Path(package["manifest_path"]).parent)
    return found


def crates(arch: Architecture) -> list[Crate]:
    """Those that are linked. `cargo metadata` alone would add build tools and the dependencies of unused features."""
    tree = run("cargo", "tree", "--quiet", "--locked", "--package=coracle", "--package=coracle-shim", "--edges=normal,no-proc-macro",
               f"--target={arch.rust}", "--prefix=none", "--format={p}").decode()
    # The crates of the workspace are followed by their path.
    return sorted({registry_crates()[key] for key in re.findall(r"^(\S+) v(\S+)(?: \(\*\))?$", tree, re.MULTILINE)})
