"""The image of Helm Jobs: its digest for the binary, and one archive for each air-gap bundle."""
import json
import tempfile
from dataclasses import dataclass
from pathlib import Path

from . import archives
from .archives import Tree, sha256
from .kubectl import constant
from .release import Architecture, Release, ReleaseError, run

ARCHIVE = "helm-image.tar"


@dataclass(frozen=True)
class Image:
    """The index of an image with several architectures, and the blobs of each architecture that is released."""

    index: bytes
    blobs: dict[Architecture, list[bytes]]

    @property
    def digest(self) -> str:
        return f"sha256:{sha256(self.index)}"


def name() -> str:
    return constant("src/helm/lib.rs", "IMAGE")


def fetch(given: str | None, architectures: list[Architecture]) -> Image:
    """skopeo verifies every blob against the index."""
    source = given or f"docker://{name()}"
    with tempfile.TemporaryDirectory() as temporary:
        copy = Path(temporary)
        run("skopeo", "copy", "--quiet", "--all", "--preserve-digests", source, f"dir:{copy}")
        index = (copy / "manifest.json").read_bytes()
        digests = {entry.get("platform", {}).get("architecture"): entry["digest"] for entry in json.loads(index).get("manifests", [])}
        blobs = {}
        for arch in architectures:
            if arch.go not in digests:
                raise ReleaseError(f"--helm-image {source}: expected an index with an image for {arch.name}; copy it with skopeo's --all")
            manifest = (copy / f"{digests[arch.go].removeprefix('sha256:')}.manifest.json").read_bytes()
            parts = json.loads(manifest)
            files = [copy / part["digest"].removeprefix("sha256:") for part in [parts["config"], *parts["layers"]]]
            blobs[arch] = [manifest, *map(Path.read_bytes, files)]
    return Image(index, blobs)


def archive(release: Release, image: Image, arch: Architecture) -> bytes:
    """It has the whole index but only one architecture's blobs, so a node finds the image by the digest in the binary."""
    files: Tree = {f"blobs/sha256/{sha256(blob)}": (blob, 0o644) for blob in [image.index, *image.blobs[arch]]}
    media_type = json.loads(image.index).get("mediaType", "application/vnd.oci.image.index.v1+json")
    entry = {"mediaType": media_type, "digest": image.digest, "size": len(image.index), "annotations": {"io.containerd.image.name": name()}}
    files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode(), 0o644
    files["oci-layout"] = b'{"imageLayoutVersion":"1.0.0"}', 0o644
    return archives.tar(release, files)
