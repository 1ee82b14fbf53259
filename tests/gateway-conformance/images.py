"""Assembles the images of the Gateway API's tests, under every tag that their manifests name. `build` runs this.

Usage: images.py CACHE <REFERENCES. Reads the programs in CACHE; writes CACHE/images.tar.
"""

import sys
from pathlib import Path

from layer import Layer
from oci import REGISTRY, Image, write_archive


def main(cache: Path, references: set[str]) -> None:
    images = []
    for repository, program in ("gateway-api/echo-basic", "echo-basic"), ("coredns/coredns", "coredns"):
        layer = Layer().copy(cache / program, program)
        names = sorted(name.removeprefix(f"{REGISTRY}/") for name in references if name.startswith(f"{REGISTRY}/{repository}:"))
        if not names:
            sys.exit(f"images.py: the tests name no image {REGISTRY}/{repository}; they name: {', '.join(sorted(references))}")
        images += [Image(name, [layer], Entrypoint=[f"/{program}"]) for name in names]
    write_archive(images, cache / "images.tar")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]), set(sys.stdin.read().split()))
