"""Upstream's kubectl: the program for the air-gap bundles, and the image that `coracle kubectl` fetches."""
import re
from pathlib import Path

from .archives import sha256
from .binary import check_architecture
from .release import CHECKOUT, Architecture, ReleaseError, run

DOWNLOADS = "https://dl.k8s.io/release"


def constant(path: str, name: str) -> str:
    found = re.search(rf'const {name}: &str = "([^"+]+)', (CHECKOUT / path).read_text())
    if not found:
        raise ReleaseError(f"{path} no longer defines {name}: update {__file__}")
    return found[1]


def kubernetes_version() -> str:
    return (CHECKOUT / "src/base/apimachinery/kubernetes-version").read_text().strip()


def program(source: str, arch: Architecture) -> bytes:
    """A download must match the checksum that upstream publishes beside it; the content of a directory is trusted."""
    if re.match("https?://", source):
        name = f"{source.rstrip('/')}/{kubernetes_version()}/bin/linux/{arch.go}/kubectl"
        published, content = (run("curl", "-fsSL", "--retry", "3", "--proto-redir", "=https", url) for url in (f"{name}.sha256", name))
        if published.split()[:1] != [sha256(content).encode()]:
            raise ReleaseError(f"the SHA-256 of {name} is {sha256(content)}, which differs from {name}.sha256")
    else:
        name = f"{source}/kubectl-linux-{arch.name}"
        content = Path(name).read_bytes()
    check_architecture(content, arch, name)
    return content


def image_digest(given: str | None) -> str:
    """The digest of the image's index, which covers all architectures."""
    if given and given.startswith("sha256:"):
        if not re.fullmatch("sha256:[0-9a-f]{64}", given):
            raise ReleaseError(f"--kubectl-image {given}: a digest has 64 lowercase hexadecimal digits")
        return given
    image = given or f"docker://{constant('src/machine/cli/kubectl/fetch.rs', 'REPOSITORY')}:{kubernetes_version()}"
    return "sha256:" + sha256(run("skopeo", "inspect", "--raw", image))
