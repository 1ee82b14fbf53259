"""Checks a built binary and writes the release into its stamp (src/base/apimachinery/release.rs)."""
import json
import platform
import shutil
import struct
from dataclasses import dataclass
from pathlib import Path

from .release import Architecture, Release, ReleaseError, run

STAMP_MARKER = b"\0coracle-stamp-1\0"
STAMP_SIZE = 2048
PT_INTERP = 3


@dataclass(frozen=True)
class Build:
    """A stamped binary."""

    arch: Architecture
    program: bytes
    # Versions of the toolchain's libraries in it, as far as the build recorded them.
    libraries: dict[str, str]


def check_architecture(program: bytes, arch: Architecture, name: str | Path) -> None:
    if program[:4] != b"\x7fELF" or program[18:20] != struct.pack("<H", arch.elf_machine):
        raise ReleaseError(f"{name} is not a Linux program for {arch.name}")


def is_static(program: bytes) -> bool:
    offset, size, count = struct.unpack_from("<32xQ14xHH" if program[4] == 2 else "<28xI10xHH", program)
    return all(struct.unpack_from("<I", program, offset + index * size)[0] != PT_INTERP for index in range(count))


def stamp(release: Release, program: bytes, path: Path) -> bytes:
    if (count := program.count(STAMP_MARKER)) != 1:
        raise ReleaseError(f"{path} has {count} stamp blocks instead of one: build it from this commit")
    fields = {"version": release.version, "url": release.url, "publicKey": release.key.public}
    fields |= {f"{name}Digest": digest for name, digest in release.image_digests.items()}
    block = STAMP_MARKER + json.dumps(fields, separators=(",", ":")).encode()
    if len(block) > STAMP_SIZE:
        raise ReleaseError(f"--url is {len(block) - STAMP_SIZE} bytes too long for the binary's stamp")
    start = program.index(STAMP_MARKER)
    return program[:start] + block.ljust(STAMP_SIZE) + program[start + STAMP_SIZE:]


def load(release: Release, directory: Path, arch: Architecture) -> Build:
    path = directory / arch.binary
    if not path.is_file():
        raise ReleaseError(f"{path} is missing: build it with .ci/releasing/build, or choose the architectures with --arch")
    program = path.read_bytes()
    check_architecture(program, arch, path)
    if not is_static(program):
        raise ReleaseError(f"{path} is linked dynamically: build it with .ci/releasing/build")
    recorded = path.with_suffix(".libraries")
    libraries = dict(line.split() for line in recorded.read_text().splitlines()) if recorded.exists() else {}
    return Build(arch, stamp(release, program, path), libraries)


def cluster_versions(release: Release, builds: list[Build], work: Path) -> dict[str, int]:
    """Runs one of the binaries, which also proves that it reads its stamp. All of them come from one source."""
    build = next((build for build in builds if build.arch.machine == platform.machine()), builds[0])
    emulator = [] if build.arch.machine == platform.machine() else [f"qemu-{build.arch.machine}-static"]
    if emulator and not shutil.which(emulator[0]):
        raise ReleaseError("none of the binaries runs on this machine: add its architecture, or install qemu-user-static")
    path = work / "coracle"
    path.write_bytes(build.program)
    path.chmod(0o755)
    reported = json.loads(run(*emulator, path, "version", "-o", "json"))
    if reported["version"] != release.version:
        raise ReleaseError(f"{build.arch.binary} reports version {reported['version']} after it was stamped as {release.version}")
    return reported["clusterVersions"]
