"""The Kubernetes version of this checkout, and upstream's sources from the git checkout that KUBERNETES_CHECKOUT names."""

import functools
import os
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
VERSION_FILE = ROOT / "src/base/apimachinery/kubernetes-version"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "coracle-tools/kubernetes-sources")


def current_version() -> str:
    return VERSION_FILE.read_text().strip()


def major_minor(version: str) -> tuple[int, int]:
    major, minor = version.removeprefix("v").split(".")[:2]
    return int(major), int(minor)


def module_version(module: str, version: str) -> str:
    """The staging modules of Kubernetes v1.X.Y have the version v0.X.Y."""
    return version if module == "kubernetes" else "v0" + version.removeprefix("v1")


def git(*arguments: str) -> subprocess.CompletedProcess[str]:
    checkout = os.environ.get("KUBERNETES_CHECKOUT")
    if not checkout or not Path(checkout).is_dir():
        sys.exit(f"KUBERNETES_CHECKOUT is {checkout!r}: set it to the folder of a git checkout of kubernetes/kubernetes")
    return subprocess.run(["git", "-C", checkout, *arguments], capture_output=True, text=True, check=False)


@functools.cache
def sources(version: str) -> Path:
    """The files of a tag. They are extracted once, so the checkout's own work tree does not matter and stays as it is."""
    found = git("rev-parse", "--verify", f"refs/tags/{version}^{{commit}}")
    if found.returncode != 0:
        sys.exit(f"KUBERNETES_CHECKOUT has no tag {version}; run there: git fetch --depth 1 origin tag {version}")
    folder = CACHE / found.stdout.strip()
    if not folder.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as temporary:
            archive, files = Path(temporary, "sources.tar"), Path(temporary, "files")
            archived = git("archive", f"--output={archive}", folder.name, "--", ".", ":!vendor")
            if archived.returncode != 0:
                sys.exit(f"failed to read {version} from KUBERNETES_CHECKOUT: {archived.stderr.strip()}")
            files.mkdir()
            subprocess.run(["tar", "-xf", archive, "-C", files], check=True)
            files.rename(folder)
    return folder


def locate(path: str, version: str | None = None) -> Path:
    """A file or directory by its import path below k8s.io, such as `api/core/v1`; by default in the current version."""
    root = sources(version or current_version())
    module, _, rest = path.partition("/")
    return root / rest if module == "kubernetes" else root / "staging/src/k8s.io" / path
