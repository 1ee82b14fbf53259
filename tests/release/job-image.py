"""Writes an OCI layout that stands in for the image of a Job. Its program is a script that fails with a known message.

Usage: job-image.py PROGRAM DIRECTORY ARCHITECTURE[/VARIANT]...
"""
import hashlib
import io
import json
import sys
import tarfile
from pathlib import Path

program, layout = sys.argv[1], Path(sys.argv[2])
(layout / "blobs/sha256").mkdir(parents=True)


def blob(kind, content):
    digest = hashlib.sha256(content).hexdigest()
    (layout / "blobs/sha256" / digest).write_bytes(content)
    return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(content)}


def document(kind, **fields):
    return blob(kind, json.dumps({"schemaVersion": 2, "mediaType": f"application/vnd.oci.image.{kind}", **fields}).encode())


def image(target):
    files = {"sh": Path("/bin/busybox").read_bytes(), program: f"#!/sh\necho 'Error: stand-in for {target}'; exit 1\n".encode()}
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.mode, entry.size = 0o755, len(content)
            archive.addfile(entry, io.BytesIO(content))
    layer = blob("layer.v1.tar", buffer.getvalue())
    platform = {"os": "linux"} | dict(zip(["architecture", "variant"], target.split("/"), strict=False))
    config = platform | {"config": {"Env": ["PATH=/"]}, "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}
    return document("manifest.v1+json", config=blob("config.v1+json", json.dumps(config).encode()), layers=[layer]) | {"platform": platform}


index = document("index.v1+json", manifests=[image(target) for target in sys.argv[3:]])
(layout / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [index]}))
(layout / "oci-layout").write_text('{"imageLayoutVersion":"1.0.0"}')
