"""Assembles the images of upstream's tests of dynamic resource allocation. `../build dra` runs this.

Usage: dra.py CACHE. Writes CACHE/images/out/dra.tar.
"""

import sys
from pathlib import Path

from images import E2E, busybox_layer
from layer import Layer
from oci import Image, write_archive


def main(cache):
    programs = cache / "images/bin"
    busybox = busybox_layer(programs)
    proxy = Layer().copy(programs / "socket-proxy", "hostpathplugin")
    # It creates its devices in the /tmp of the busybox layer.
    plugin = Layer().copy(programs / "sample-device-plugin", "plugin")
    images = [
        Image(f"{E2E}busybox:1.37.0-1", [busybox], Cmd=["sh"]),
        Image("sig-storage/hostpathplugin:v1.16.1", [busybox, proxy], Entrypoint=["/hostpathplugin"]),
        Image(f"{E2E}sample-device-plugin:1.7", [busybox, plugin], Entrypoint=["/plugin", "-alsologtostderr"]),
    ]
    write_archive(images, cache / "images/out/dra.tar")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]))
