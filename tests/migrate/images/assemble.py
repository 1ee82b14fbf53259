"""Writes an archive for one image, under the name that k3s's manifests or the applications use. ../build runs this.

Usage: assemble.py CACHE NAME. tests/conformance/images must be on PYTHONPATH.
"""

import sys
from pathlib import Path

import oci
from images import PASSWD, busybox_layer, compile_c, debian
from layer import Layer

HERE = Path(__file__).parent


def with_tree(layer, source, target):
    for path in source.rglob("*"):
        if path.is_file() and "man" not in path.relative_to(source).parts:
            layer.copy(path, f"{target}/{path.relative_to(source)}", 0o644)
    return layer


def postgres(shell):
    home = max(Path("/usr/lib/postgresql").iterdir(), key=lambda path: int(path.name))
    layer = with_tree(Layer(), Path("/usr/share/postgresql", home.name), f"usr/share/postgresql/{home.name}")
    for name in "bin/postgres bin/initdb bin/psql lib/plpgsql.so lib/dict_snowball.so".split():
        layer.program(home / name, f"{home.relative_to('/')}/{name}")
    layer.program(debian("flock"), "usr/bin/flock").copy(HERE / "postgres", "entry").directory("var/run/postgresql", 0o1777)
    layer.file("etc/passwd", f"{PASSWD}postgres:x:999:999::/:/bin/sh\n")
    path = f"{oci.PATH}:{home}/bin"
    return oci.Image("library/postgres:test", [shell, layer], Cmd=["/entry"], Env=[path], User="999", StopSignal="SIGINT")


def images(cache, name):
    def program(file):
        return Layer().copy(cache / "bin" / file, f"usr/bin/{file}")

    def packaged(layers, **config):
        reference = next(line for line in (cache / "image-list.txt").read_text().split() if f"{name}:" in line)
        return [oci.Image(reference.removeprefix("docker.io/"), layers, **config)]

    shell = busybox_layer(cache / "images")
    match name:
        case "pause":
            return packaged([Layer().copy(compile_c("pause", cache / "images"), "pause")], Entrypoint=["/pause"], User="65535:65535")
        case "busybox":
            return packaged([shell], Cmd=["sh"])
        case "klipper-helm":
            layer = with_tree(program("helm").copy(HERE / name, "entry"), cache / "charts", "charts")
            return packaged([shell, layer], Entrypoint=["/entry"], User="1000", Env=[oci.PATH, "HOME=/tmp"])
        case "klipper-lb":
            return packaged([shell, Layer().program(debian("nft"), "usr/sbin/nft").copy(HERE / name, "entry")], Cmd=["/entry"])
        case "traefik":
            # conda-forge's build needs the loader.
            return packaged([program(name).program(debian("true"), "usr/bin/true")], Entrypoint=[name])
        case "postgres":
            return [postgres(shell)]
        case "cert-manager":
            layer, parts = program(name), ("controller", "webhook", "cainjector")
            return [oci.Image(f"jetstack/{name}-{part}:v0.0.0", [layer], Entrypoint=[name, part], User="1000") for part in parts]
        case _:
            return packaged([program(name)], Entrypoint=[name])


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    oci.REGISTRY = "docker.io"
    oci.write_archive(images(Path(sys.argv[1]), sys.argv[2]), Path(sys.argv[1], "images", f"{sys.argv[2]}.tar"))
