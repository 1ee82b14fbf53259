"""The files of a release. The directory is flat, as the assets of a GitHub release are."""
import json
import shlex
import sys
from pathlib import Path

from . import archives, binary, components, image, job_images, notices, packages, sbom
from .archives import sha256
from .binary import Build
from .release import CHECKOUT, Architecture, Release, ReleaseError, run

NOTICES = "THIRD-PARTY-NOTICES.txt"
GATEWAY_API = "gateway-api.yaml"


def installer(release: Release, programs: dict[str, bytes]) -> bytes:
    """install.sh with its empty assignments filled in."""
    text = (CHECKOUT / "install.sh").read_text()
    values = {
        "RELEASE_VERSION": release.version,
        "RELEASE_URL": release.url,
        "RELEASE_SUMS": "\n".join(f"{sha256(program)} {name}" for name, program in programs.items()),
        "PUBLIC_KEY": release.key.public.strip(),
    }
    for name, value in values.items():
        if text.count(f"\n{name}=\n") != 1:
            raise ReleaseError(f"install.sh must have exactly one line {name}=")
        text = text.replace(f"\n{name}=\n", f"\n{name}={shlex.quote(value)}\n")
    return text.encode()


def gateway_api(source: str | None) -> bytes:
    """The published definitions. `run` works in the checkout, so the path of a file is made absolute."""
    if source and Path(source).is_file():
        source = str(Path(source).absolute())
    return run(CHECKOUT / "tests/gateway-conformance/crds", "standard", source or "")


def signed(release: Release, name: str, content: bytes) -> dict[str, bytes]:
    return {name: content, f"{name}.sig": release.key.sign(content)}


def manifest(release: Release, builds: list[Build], work: Path) -> bytes:
    binaries = {build.arch.name: {"sha256": sha256(build.program), "size": len(build.program)} for build in builds}
    content = {"version": release.version, "clusterVersions": binary.cluster_versions(release, builds, work), "binaries": binaries}
    return json.dumps(content, indent=2).encode() + b"\n"


def mode(name: str) -> int:
    return 0o755 if name == "install.sh" or name.startswith("kubectl-") else 0o644


def write(release: Release, builds: list[Build], kubectls: dict[Architecture, bytes], definitions: bytes,
          images: list[job_images.Image], output: Path, work: Path) -> None:
    """Creates `output`, with temporary files in `work`."""
    output.mkdir()
    sums: dict[str, str] = {}

    def save(files: dict[str, bytes]) -> None:
        for name, content in files.items():
            print(f"{name}: {len(content)} bytes", file=sys.stderr)
            (output / name).write_bytes(content)
            (output / name).chmod(mode(name))
            sums[name] = sha256(content)

    programs = {build.arch.binary: build.program for build in builds} | {f"kubectl-linux-{a.name}": k for a, k in kubectls.items()}
    common = signed(release, "release.json", manifest(release, builds, work))
    crates = {build.arch: components.crates(build.arch) for build in builds}
    licences = {"LICENSE": (CHECKOUT / "LICENSE").read_bytes(), NOTICES: notices.text(release, builds, crates)}
    common |= licences | {"install.sh": installer(release, programs), "release.pub": release.key.public.encode()}
    common[GATEWAY_API] = definitions
    save(common)
    for build in builds:
        name, kubectl = build.arch.binary, f"kubectl-linux-{build.arch.name}"
        own = {
            f"{name}.gz": archives.gz(release, build.program),
            f"{name}.sha256": f"{sha256(build.program)}  {name}\n".encode(),
            f"{name}.sig": release.key.sign(build.program),
            f"{name}.cdx.json": sbom.document(release, build, crates[build.arch]),
        }
        save(own | {f"{name}.xz": archives.xz(release, build.program, build.arch)})
        bundle = f"coracle-airgap-{build.arch.name}"
        others = {kubectl: programs[kubectl]} | {one.job.archive: job_images.archive(release, one, build.arch) for one in images}
        tree = {f"{bundle}/{file}": (content, mode(file)) for file, content in (common | own | others).items()}
        save({f"{bundle}.tar.gz": archives.gz(release, archives.tar(release, tree))})
        save({f"{name}.{kind}": packages.package(release, build, kind, licences, work) for kind in packages.FORMATS})
    save({"coracle-image.tar": image.archive(release, builds, licences)})
    save(signed(release, "SHA256SUMS", "".join(f"{digest}  {name}\n" for name, digest in sorted(sums.items())).encode()))
