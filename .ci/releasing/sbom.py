"""The bill of materials of one binary, in CycloneDX 1.6."""
import json
import uuid
from urllib.parse import quote

from .archives import sha256
from .binary import Build
from .components import LIBRARIES, Crate
from .release import Release


def component(kind: str, name: str, version: str | None, licence: str, digest: str | None = None) -> dict[str, object]:
    fields = {
        "type": kind,
        "bom-ref": f"{name}@{version}" if version else name,
        "name": name,
        "version": version,
        "licenses": licence and [{"expression": licence}],
        "hashes": digest and [{"alg": "SHA-256", "content": digest}],
    }
    return {key: value for key, value in fields.items() if value}


def document(release: Release, build: Build, crates: list[Crate]) -> bytes:
    digest = sha256(build.program)
    coracle = component("application", build.arch.binary, release.version, "Apache-2.0", digest)
    parts = [component("library", name, build.libraries.get(name), licence) for name, licence in LIBRARIES.items()]
    for crate in crates:
        purl = f"pkg:cargo/{crate.name}@{quote(crate.version)}"
        parts.append(component("library", crate.name, crate.version, crate.licence, crate.checksum) | {"purl": purl})
    content = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid5(uuid.NAMESPACE_OID, digest).urn,
        "version": 1,
        "metadata": {"timestamp": release.timestamp, "component": coracle, "properties": [{"name": "commit", "value": release.commit}]},
        "components": parts,
        "dependencies": [{"ref": coracle["bom-ref"], "dependsOn": [part["bom-ref"] for part in parts]}],
    }
    return json.dumps(content, indent=1).encode() + b"\n"
