"""Archives whose bytes depend only on their content."""
import gzip
import hashlib
import io
import lzma
import tarfile
from pathlib import PurePosixPath

from .release import Architecture, Release

# Path to content and mode. A directory has no content; parents are implied.
Tree = dict[str, tuple[bytes | None, int]]


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def tar(release: Release, tree: Tree) -> bytes:
    parents: Tree = {str(parent): (None, 0o755) for path in tree for parent in PurePosixPath(path).parents[:-1]}
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.USTAR_FORMAT) as archive:
        for path, (content, mode) in sorted((parents | tree).items()):
            entry = tarfile.TarInfo(path)
            entry.mode, entry.mtime, entry.size = mode, release.epoch, len(content or b"")
            entry.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
            archive.addfile(entry, io.BytesIO(content or b""))
    return buffer.getvalue()


def gz(release: Release, data: bytes) -> bytes:
    return gzip.compress(data, 1 if release.fast else 9, mtime=0)


def xz(release: Release, program: bytes, arch: Architecture) -> bytes:
    """Preset 8 needs 33 MiB to unpack. There is no filter for arm64 code in the xz of Debian 11."""
    code = [{"id": lzma.FILTER_X86}] if arch.name == "amd64" else []
    preset = 0 if release.fast else 8 | lzma.PRESET_EXTREME
    return lzma.compress(program, check=lzma.CHECK_CRC32, filters=[*code, {"id": lzma.FILTER_LZMA2, "preset": preset}])
