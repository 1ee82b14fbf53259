"""Assembles the images of upstream's tests of dynamic resource allocation. `../build dra` runs this.

Usage: dra.py CACHE. Writes CACHE/images/out/dra.tar.
"""

import sys
from pathlib import Path

from images import busybox_layer, upstream_names
from layer import Layer
from oci import Image, write_archive


def main(cache):
    programs, names = cache / "images/bin", upstream_names(cache)
    busybox = busybox_layer(programs)
    proxy = Layer().copy(programs / "socket-proxy", "hostpathplugin")
    # It creates its devices in the /tmp of the busybox layer.
    plugin = Layer().copy(programs / "sample-device-plugin", "plugin")
    images = [
        Image(names["BusyBox"], [busybox], Cmd=["sh"]),
        # These two tags are those of the YAML files in upstream's test/e2e/testing-manifests.
        Image("sig-storage/hostpathplugin:v1.17.1", [busybox, proxy], Entrypoint=["/hostpathplugin"]),
        Image("e2e-test-images/sample-device-plugin:1.8.0", [busybox, plugin], Entrypoint=["/plugin", "-alsologtostderr"]),
    ]
    write_archive(images, cache / "images/out/dra.tar")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]))
