"""Finds what else in this repository depends on the Kubernetes version."""

import os
import re
import tomllib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from upstream import ROOT, locate, major_minor

from . import run

RECORDINGS = (
    "tests/controller-runtime/known-failures.txt: `tests/run controller-runtime`",
    "tests/support/parts/slow.sh: the versions of the Python and JavaScript clients",
    "src/api/apiserver/upstream/*.txt: record them again, as tests/differential/README.md describes",
    "src/base/schema/yaml/upstream.txt and the hashes in src/control/controllers/workload/hash.rs: compare with the new version",
    "tests/differential/known.yaml: `tests/run differential`",
    "golden files: `CORACLE_GOLDEN=write cargo test --workspace --lib`",
    "docs/test-results.md and docs/compatibility.md: `tests/run conformance-ha differential reference-node`",
)


def grep(pattern: str, *paths: str) -> list[str]:
    """git grep exits with 1 if nothing matches."""
    return run("sh", "-c", 'git grep -nIP "$@" || [ $? = 1 ]', "sh", pattern, "--", *paths).splitlines()


def k8s_openapi(_old: str, new: str) -> Iterator[str]:
    feature = "v{}_{}".format(*major_minor(new))
    stale = grep(rf'^k8s-openapi\b.*"(?!{feature}")v1_\d+"', "*Cargo.toml")
    yield from (f"{line.partition(':')[0]}: set the feature {feature}" for line in stale)
    packages = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
    crate = next(f"k8s-openapi-{package['version']}" for package in packages if package["name"] == "k8s-openapi")
    manifest = next(Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo")).glob(f"registry/src/*/{crate}/Cargo.toml"), None)
    if not manifest:
        yield f"check that {crate} has {feature}"
    elif feature not in tomllib.loads(manifest.read_text())["features"]:
        yield f"{crate} lacks {feature}: a newer release is required"


def go_version(old: str, new: str) -> Iterator[str]:
    before, after = (re.findall(r"^go (\S+)", locate("kubernetes/go.mod", version).read_text(), re.M)[0] for version in (old, new))
    if before != after:
        yield f"{before} -> {after}; the test kits need it on PATH, from Debian or from conda-forge"


def mentions(old: str, new: str) -> Iterator[str]:
    _, minor = major_minor(old)
    pattern = re.escape(old[1:]) if major_minor(old) == major_minor(new) else rf"(?<![\d.:])(1\.{minor}(?!\d)|0\.{minor}\.\d)"
    # After a colon, the number is the tag of an image or of a test. Other Go modules reach the same numbers.
    for line in grep(rf"^(?!.*(// indirect| => )).*?{pattern}", ":!*go.sum", ":!*.lock", ":!*.css", ":!*.svg"):
        path, number, text = line.split(":", 2)
        start = max(0, next(re.finditer(pattern, text)).start() - 50)
        yield f"{path}:{number}: {text[start : start + 90].strip()}"


SECTIONS: dict[str, Callable[[str, str], Iterable[str]]] = {
    "k8s-openapi": k8s_openapi,
    "Go": go_version,
    "Recorded results": lambda _old, _new: RECORDINGS,
    "Lines that name the old version; some must keep it": mentions,
}
