"""Images whose command prints the checksum of their incompressible data, so that a pod's log shows which content it runs."""

import gzip
import hashlib
import io
import json
import random
import shutil
import tarfile
from functools import cache
from pathlib import Path

from harness import MIB
from hosts import run

OCI = "application/vnd.oci.image"
MANIFEST = f"{OCI}.manifest.v1+json"
INDEX = f"{OCI}.index.v1+json"
COMMAND = ["/bin/busybox", "sh", "-c", "/bin/busybox cat /data/* | /bin/busybox sha256sum"]


def digest_of(data):
    return "sha256:" + hashlib.sha256(data).hexdigest()


def file_digest(path):
    with open(path, "rb") as file:
        return "sha256:" + hashlib.file_digest(file, "sha256").hexdigest()


@cache
def native_architecture():
    return run("dpkg", "--print-architecture")


@cache
def busybox_layer():
    """The same bytes for all images, as a base image would be."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as tar:
        tar.add("/bin/busybox", "bin/busybox")
    return gzip.compress(content.getvalue(), mtime=0), digest_of(content.getvalue())


def data_tar(name, size, generator, checksum):
    """Yields a tar with one random file in pieces, because it may be larger than the memory."""
    header = tarfile.TarInfo(name)
    header.size = size
    yield header.tobuf()
    for offset in range(0, size, MIB):
        piece = generator.randbytes(min(MIB, size - offset))
        checksum.update(piece)
        yield piece
    yield bytes(-size % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE)


class Image:
    """An OCI layout in `folder`. With several architectures it holds an index, and `output` is that of this machine's."""

    def __init__(self, folder, size=MIB, layers=1, architectures=None):
        self.folder = Path(folder)
        self.blobs = self.folder / "blobs/sha256"
        self.blobs.mkdir(parents=True)
        self.source = f"oci:{self.folder}"
        self.output = None
        manifests = [self._add_manifest(name, size, layers) for name in architectures or [native_architecture()]]
        top = self._add_json(INDEX, {"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests}) if architectures else manifests[0]
        top.pop("platform", None)
        self.digest = top["digest"]
        self.digests = {f"sha256:{path.name}" for path in self.blobs.iterdir()}
        (self.folder / "oci-layout").write_text(json.dumps({"imageLayoutVersion": "1.0.0"}))
        (self.folder / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [top]}))

    def archive(self):
        path = self.folder / "archive.tar"
        if not path.exists():
            run("tar", "-C", self.folder, "-cf", path, "oci-layout", "index.json", "blobs")
        return path

    def remove_files(self):
        shutil.rmtree(self.folder)

    def _add_manifest(self, architecture, size, count):
        compressed, diff_id = busybox_layer()
        layers = [(self._add(f"{OCI}.layer.v1.tar+gzip", compressed), diff_id)]
        generator = random.Random(f"{self.folder.name} {architecture}")
        checksum = hashlib.sha256()
        for number in range(count):
            layers.append(self._add_layer(data_tar(f"data/{number:03}", size // count, generator, checksum)))
        if architecture == native_architecture():
            self.output = f"{checksum.hexdigest()}  -"
        platform = {"architecture": architecture, "os": "linux"}
        rootfs = {"type": "layers", "diff_ids": [diff_id for _, diff_id in layers]}
        config = self._add_json(f"{OCI}.config.v1+json", platform | {"config": {"Cmd": COMMAND}, "rootfs": rootfs})
        manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer for layer, _ in layers]}
        return self._add_json(MANIFEST, manifest) | {"platform": platform}

    def _add_layer(self, pieces):
        path = self.folder / "layer"
        diff_id = hashlib.sha256()
        with gzip.GzipFile(path, "wb", compresslevel=0, mtime=0) as file:
            for piece in pieces:
                diff_id.update(piece)
                file.write(piece)
        descriptor = {"mediaType": f"{OCI}.layer.v1.tar+gzip", "digest": file_digest(path), "size": path.stat().st_size}
        path.rename(self.blobs / descriptor["digest"].removeprefix("sha256:"))
        return descriptor, f"sha256:{diff_id.hexdigest()}"

    def _add_json(self, kind, value):
        # A program that encodes the value again loses this indentation, and so changes the digest.
        return self._add(kind, json.dumps(value, indent=5).encode())

    def _add(self, kind, data):
        digest = digest_of(data)
        (self.blobs / digest.removeprefix("sha256:")).write_bytes(data)
        return {"mediaType": kind, "digest": digest, "size": len(data)}
