"""The images of the Jobs that Coracle creates: their digests for the binary, and their archives for each air-gap bundle."""
import json
import tempfile
from dataclasses import dataclass
from pathlib import Path

from . import archives
from .archives import Tree, sha256
from .kubectl import constant
from .release import Architecture, Release, ReleaseError, run


@dataclass(frozen=True)
class JobImage:
    """An image that a release pins. Its flag, its archive and its field in the stamp are named after its program."""

    program: str
    jobs: str
    # The Rust file whose constant IMAGE names it.
    source: str

    @property
    def name(self) -> str:
        return constant(self.source, "IMAGE")

    @property
    def flag(self) -> str:
        return f"--{self.program}-image"

    @property
    def archive(self) -> str:
        return f"{self.program}-image.tar"


JOB_IMAGES = (
    JobImage("helm", "Helm Jobs", "src/control/helm/lib.rs"),
    JobImage("restic", "volume backup Jobs", "src/control/volume-operations/settings.rs"),
)


@dataclass(frozen=True)
class Image:
    """The index of an image with several architectures, and the blobs of each architecture that is released."""

    job: JobImage
    index: bytes
    blobs: dict[Architecture, list[bytes]]

    @property
    def digest(self) -> str:
        return f"sha256:{sha256(self.index)}"


def runs_on(platform: dict[str, str], arch: Architecture) -> bool:
    """An index can have several variants of 32-bit ARM."""
    return platform.get("architecture") == arch.go and arch.variant in (None, platform.get("variant", arch.variant))


def fetch(job: JobImage, given: str | None, architectures: list[Architecture]) -> Image:
    """skopeo verifies every blob against the index."""
    source = given or f"docker://{job.name}"
    with tempfile.TemporaryDirectory() as temporary:
        copy = Path(temporary)
        run("skopeo", "copy", "--quiet", "--all", "--preserve-digests", source, f"dir:{copy}")
        index = (copy / "manifest.json").read_bytes()
        entries = json.loads(index).get("manifests", [])
        blobs = {}
        for arch in architectures:
            digest = next((entry["digest"] for entry in entries if runs_on(entry.get("platform", {}), arch)), None)
            if not digest:
                raise ReleaseError(f"{job.flag} {source}: expected an index with an image for {arch.name}; copy it with skopeo's --all")
            manifest = (copy / f"{digest.removeprefix('sha256:')}.manifest.json").read_bytes()
            parts = json.loads(manifest)
            files = [copy / part["digest"].removeprefix("sha256:") for part in [parts["config"], *parts["layers"]]]
            blobs[arch] = [manifest, *map(Path.read_bytes, files)]
    return Image(job, index, blobs)


def archive(release: Release, image: Image, arch: Architecture) -> bytes:
    """It has the whole index but only one architecture's blobs, so a node finds the image by the digest in the binary."""
    files: Tree = {f"blobs/sha256/{sha256(blob)}": (blob, 0o644) for blob in [image.index, *image.blobs[arch]]}
    media_type = json.loads(image.index).get("mediaType", "application/vnd.oci.image.index.v1+json")
    annotations = {"io.containerd.image.name": image.job.name}
    entry = {"mediaType": media_type, "digest": image.digest, "size": len(image.index), "annotations": annotations}
    files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode(), 0o644
    files["oci-layout"] = b'{"imageLayoutVersion":"1.0.0"}', 0o644
    return archives.tar(release, files)
