"""One OCI image archive for all architectures, which runs as a node in a privileged container."""
import json
from pathlib import Path

from . import archives
from .archives import Tree, sha256
from .binary import Build
from .packages import owned_files
from .release import DESCRIPTION, Release, ReleaseError

# Not the machine's bundle in /etc, which includes the authorities that its administrator added.
PUBLIC_AUTHORITIES = Path("/usr/share/ca-certificates/mozilla")
INDEX = "application/vnd.oci.image.index.v1+json"
MANIFEST = "application/vnd.oci.image.manifest.v1+json"


def root_file_system(release: Release, build: Build, licences: dict[str, bytes]) -> Tree:
    authorities = b"".join(path.read_bytes().strip() + b"\n" for path in sorted(PUBLIC_AUTHORITIES.glob("*.crt")))
    if not authorities:
        raise ReleaseError(f"{PUBLIC_AUTHORITIES} has no certificates: install ca-certificates")
    return owned_files(build, "image", licences) | {
        "etc/ssl/certs/ca-certificates.crt": (authorities, 0o644),
        "usr/share/doc/ca-certificates/copyright": (Path("/usr/share/doc/ca-certificates/copyright").read_bytes(), 0o644),
        "etc/passwd": (b"root:x:0:0:root:/root:/sbin/nologin\n", 0o644),
        "etc/group": (b"root:x:0:\n", 0o644),
        "etc/os-release": (f'ID=coracle\nPRETTY_NAME="Coracle {release.version} image"\n'.encode(), 0o644),
        "root": (None, 0o700),
        "run": (None, 0o755),
        "tmp": (None, 0o1777),
        "var/lib/coracle": (None, 0o700),
        "var/log": (None, 0o755),
    }


def archive(release: Release, builds: list[Build], licences: dict[str, bytes]) -> bytes:
    files: Tree = {"oci-layout": (b'{"imageLayoutVersion":"1.0.0"}', 0o644)}

    def blob(media_type: str, content: bytes) -> dict[str, object]:
        files[f"blobs/sha256/{sha256(content)}"] = content, 0o644
        return {"mediaType": media_type, "digest": f"sha256:{sha256(content)}", "size": len(content)}

    def document(media_type: str, **fields: object) -> bytes:
        return json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()

    labels = {"title": "Coracle", "description": DESCRIPTION, "version": release.version, "revision": release.commit}
    manifests = []
    for build in builds:
        layer = archives.tar(release, root_file_system(release, build, licences))
        platform = {"os": "linux", "architecture": build.arch.go} | ({"variant": build.arch.variant} if build.arch.variant else {})
        config = platform | {
            "created": release.timestamp,
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{sha256(layer)}"]},
            "config": {
                "Entrypoint": ["/usr/bin/coracle"],
                "Cmd": ["server"],
                "Env": ["PATH=/usr/local/bin:/usr/bin"],
                "ExposedPorts": {"6443/tcp": {}},
                # The container's own overlay cannot hold the layers of pods.
                "Volumes": {"/var/lib/coracle": {}},
                "Labels": {f"org.opencontainers.image.{name}": value for name, value in labels.items()},
            },
        }
        manifest = document(MANIFEST, config=blob("application/vnd.oci.image.config.v1+json", json.dumps(config).encode()),
                            layers=[blob("application/vnd.oci.image.layer.v1.tar+gzip", archives.gz(release, layer))])
        manifests.append(blob(MANIFEST, manifest) | {"platform": platform})
    names = {"io.containerd.image.name": f"localhost/coracle:{release.version}", "org.opencontainers.image.ref.name": release.version}
    image = blob(INDEX, document(INDEX, manifests=manifests)) | {"annotations": names}
    return archives.tar(release, files | {"index.json": (document(INDEX, manifests=[image]), 0o644)})
