"""The Kubernetes version of this checkout, and upstream's sources in Go's module cache."""

import functools
import json
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
VERSION_FILE = ROOT / "src/apimachinery/kubernetes-version"
EMULATED_VERSION_FILE = ROOT / "src/apimachinery/kubernetes-emulated-version"


def current_version() -> str:
    return VERSION_FILE.read_text().strip()


def emulated_version() -> str:
    """That of the previous release, which the API has until the cluster version rises."""
    return EMULATED_VERSION_FILE.read_text().strip()


def major_minor(version: str) -> tuple[int, int]:
    major, minor = version.removeprefix("v").split(".")[:2]
    return int(major), int(minor)


def module_version(module: str, version: str) -> str:
    """The staging modules of Kubernetes v1.X.Y have the version v0.X.Y."""
    return version if module == "kubernetes" else "v0" + version.removeprefix("v1")


@functools.cache
def download(module: str, version: str) -> Path:
    """The directory of k8s.io/MODULE. Go checks a download against sum.golang.org."""
    name = f"k8s.io/{module}@{module_version(module, version)}"
    result = subprocess.run(["go", "mod", "download", "-json", name], cwd="/", capture_output=True, text=True, check=False)
    report = json.loads(result.stdout or "{}")
    # For a module that requires a newer Go, it extracts and checks the files, but reports an error instead of their directory.
    if "Sum" not in report:
        sys.exit(f"failed to download {name}: {report.get('Error') or result.stderr.strip()}")
    cache = report["Zip"].rpartition("/cache/download/")[0]
    return Path(cache, name)


def locate(path: str, version: str | None = None) -> Path:
    """A file or directory by its import path below k8s.io, such as `api/core/v1`; by default in the current version."""
    module, _, rest = path.partition("/")
    return download(module, version or current_version()) / rest
