"""Images and image archives in the OCI format."""

import functools
import gzip
import hashlib
import json
import os

from layer import Layer

REGISTRY = "registry.k8s.io"
MEDIA_TYPE = "application/vnd.oci.image"
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
EPOCH = "1970-01-01T00:00:00Z"
PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def digest(data):
    return "sha256:" + hashlib.sha256(data).hexdigest()


@functools.cache
def compress(layer):
    """The diff ID and the gzip bytes of a layer."""
    tar = layer.tar()
    return digest(tar), gzip.compress(tar, 6, mtime=0)


class Image:
    """`name` is REPOSITORY:TAG; keyword arguments are fields of the image's `config`."""

    def __init__(self, name, layers, **config):
        self.name, self.blobs = name, {}
        diff_ids, compressed = zip(*map(compress, layers), strict=True)
        self.layers = [self._add_blob("layer.v1.tar+gzip", data) for data in compressed]
        self.config = self._add_json(
            "config.v1+json",
            architecture=ARCHITECTURES[os.uname().machine],
            os="linux",
            created=EPOCH,
            # The label gives tags with the same content different image IDs, as upstream's have.
            config={"Env": [PATH], "Labels": {"conformance.image": name}, **config},
            rootfs={"type": "layers", "diff_ids": diff_ids},
            history=[{"created": EPOCH, "created_by": "conformance"}] * len(layers),
        )
        kind = "manifest.v1+json"
        self.manifest = self._add_json(kind, schemaVersion=2, mediaType=f"{MEDIA_TYPE}.{kind}", config=self.config, layers=self.layers)

    def _add_blob(self, kind, data):
        descriptor = {"mediaType": f"{MEDIA_TYPE}.{kind}", "digest": digest(data), "size": len(data)}
        self.blobs[descriptor["digest"]] = data
        return descriptor

    def _add_json(self, kind, **fields):
        return self._add_blob(kind, json.dumps(fields, sort_keys=True).encode())


def blob_path(blob_digest):
    return "blobs/" + blob_digest.replace(":", "/")


def write_archive(images, path):
    """Writes a file that is both an OCI layout and a Docker archive. Shared layers are stored once."""
    tree, oci, docker = Layer(), [], []
    for image in images:
        for blob_digest, data in image.blobs.items():
            tree.file(blob_path(blob_digest), data)
        reference = f"{REGISTRY}/{image.name}"
        annotations = {"io.containerd.image.name": reference, "org.opencontainers.image.ref.name": image.name.split(":")[1]}
        oci.append({**image.manifest, "annotations": annotations})
        layers = [blob_path(layer["digest"]) for layer in image.layers]
        docker.append({"Config": blob_path(image.config["digest"]), "RepoTags": [reference], "Layers": layers})
    tree.file("oci-layout", '{"imageLayoutVersion":"1.0.0"}')
    tree.file("index.json", json.dumps({"schemaVersion": 2, "mediaType": f"{MEDIA_TYPE}.index.v1+json", "manifests": oci}))
    tree.file("manifest.json", json.dumps(docker))
    # Running clusters hold hard links to the archive, so it is replaced and never rewritten in place.
    partial = path.with_suffix(".partial")
    partial.write_bytes(tree.tar())
    partial.replace(path)
