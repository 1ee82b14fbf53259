"""A file tree that becomes a reproducible tar archive."""

import io
import os
import re
import subprocess
import tarfile
from pathlib import Path


class Layer:
    """Paths are relative to the root. Parent directories are created as needed, and every method returns the layer."""

    def __init__(self):
        self.entries = {}

    def _add(self, path, kind, mode, data=b"", target=""):
        parent = os.path.dirname(path)
        if parent and parent not in self.entries:
            self.directory(parent)
        info = tarfile.TarInfo(path)
        info.type, info.mode, info.size, info.linkname = kind, mode, len(data), target
        self.entries[path] = (info, data)
        return self

    def directory(self, path, mode=0o755):
        return self._add(path, tarfile.DIRTYPE, mode)

    def link(self, path, target):
        return self._add(path, tarfile.SYMTYPE, 0o777, target=target)

    def file(self, path, data, mode=0o644):
        return self._add(path, tarfile.REGTYPE, mode, data.encode() if isinstance(data, str) else data)

    def copy(self, source, path, mode=0o755):
        return self.file(path, Path(source).read_bytes(), mode)

    def program(self, source, path):
        """Adds a program of this machine with its shared libraries."""
        for library in re.findall(r"/\S+\.so\S*", subprocess.check_output(["ldd", source], text=True)):
            # /lib and /lib64 are real directories in the images, not links into /usr.
            path_in_image = library.removeprefix("/usr").lstrip("/")
            # Without the machine's ld.so.cache, the loader would not find a library in another folder.
            self.copy(library, path_in_image if path_in_image.startswith("lib") else f"lib/{Path(library).name}")
        return self.copy(source, path)

    def tar(self):
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as archive:
            for _, (info, data) in sorted(self.entries.items()):
                archive.addfile(info, io.BytesIO(data))
        return buffer.getvalue()
