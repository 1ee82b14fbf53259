"""Assembles the images of the Gateway API's tests, under every tag that their manifests name. `build` runs this.

Usage: images.py MODULE CACHE. Reads the manifests in MODULE and the programs in CACHE; writes CACHE/images.tar.
"""

import re
import sys
from pathlib import Path

from layer import Layer
from oci import Image, write_archive


def main(module, cache):
    manifests = "".join(path.read_text() for folder in ("base", "tests") for path in (module / folder).glob("*.yaml"))
    images = []
    for repository, program in ("gateway-api/echo-basic", "echo-basic"), ("coredns/coredns", "coredns"):
        layer = Layer().copy(cache / program, program)
        names = sorted(set(re.findall(rf"image: registry\.k8s\.io/({repository}:\S+)", manifests)))
        images += [Image(name, [layer], Entrypoint=[f"/{program}"]) for name in names]
    write_archive(images, cache / "images.tar")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(Path(sys.argv[1]), Path(sys.argv[2]))
