"""Assembles the images that upstream's tests run, under upstream's names and without a registry. `../build images` runs this.

Usage: images.py CACHE. Reads the programs and names.tsv in CACHE/images, and files of Debian packages; writes CACHE/images/out/all.tar.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from layer import Layer
from oci import REGISTRY, Image, write_archive

FILES = Path(__file__).with_name("files")
PASSWD = """root:x:0:0:root:/root:/bin/sh
daemon:x:1:1:daemon:/usr/sbin:/bin/false
www-data:x:33:33:www-data:/var/www:/bin/false
nobody:x:65534:65534:nobody:/:/bin/false
"""
GROUP = "root:x:0:\ndaemon:x:1:\nwww-data:x:33:\nnogroup:x:65534:\n"


def debian(program):
    """The path of Debian's program, whatever else is on PATH."""
    return shutil.which(program, path="/usr/sbin:/usr/bin:/sbin:/bin") or sys.exit(f"images.py: {program} is not installed")


def upstream_names(cache):
    """REPOSITORY:TAG of each test image, by the name of its constant in upstream's tests."""
    rows = (line.split("\t") for line in (cache / "images/names.tsv").read_text().splitlines())
    return {key: reference.removeprefix(f"{REGISTRY}/") for key, reference in rows}


def compile_c(name, programs):
    subprocess.run(["cc", "-Os", "-static", "-s", "-o", programs / name, FILES / f"{name}.c"], check=True)
    return programs / name


def busybox_layer(programs):
    layer = Layer()
    for applet in subprocess.check_output([debian("busybox"), "--list"], text=True).split():
        layer.link(f"bin/{applet}", "busybox")
    layer.copy(debian("busybox"), "bin/busybox").copy(debian("bash-static"), "bin/bash").copy(compile_c("sh", programs), "bin/sh")
    for path in "dev etc home proc root sys usr/bin usr/sbin usr/local/bin var/log var/run var/spool/mail var/www".split():
        layer.directory(path)
    layer.directory("tmp", 0o1777).directory("var/tmp", 0o1777)
    layer.file("etc/passwd", PASSWD).file("etc/group", GROUP)
    return layer.file("etc/nsswitch.conf", "passwd: files\ngroup: files\nhosts: files dns\n")


def tools_layer():
    # Debian's busybox sh prefers its own nc and wget to those on PATH.
    layer = Layer().link("bin/sh", "bash").copy(FILES / "wget", "bin/wget")
    for name in "dig host nslookup curl nc ss iperf getent printenv".split():
        layer.program(debian(name), f"usr/bin/{name}")
    layer.program(debian("ip"), "usr/sbin/ip").link("usr/local/bin/iperf", "/usr/bin/iperf")
    # glibc loads these at run time, so ldd does not list them.
    for name in ("libnss_files.so.2", "libnss_dns.so.2", "libresolv.so.2"):
        path = f"lib/{os.uname().machine}-linux-gnu/{name}"
        layer.copy(f"/{path}", path)
    return layer.copy("/etc/ssl/certs/ca-certificates.crt", "etc/ssl/certs/ca-certificates.crt", 0o644)


def porter_certificate(programs):
    """The certificate and key of `agnhost porter`. They are kept between builds, so that the layer's digest is stable."""
    certificate, key = programs / "localhost.crt", programs / "localhost.key"
    if not certificate.exists():
        request = "openssl req -x509 -newkey rsa:2048 -nodes -days 36500 -subj /CN=localhost".split()
        names = "subjectAltName=DNS:localhost,IP:127.0.0.1"
        subprocess.run([*request, "-addext", names, "-keyout", key, "-out", certificate], check=True)
    return certificate, key


def agnhost_layer(programs, pause):
    layer = Layer().copy(programs / "agnhost", "agnhost").link("agnhost-2", "agnhost").directory("uploads")
    # DNS tests outside conformance run it.
    layer.copy(programs / "coredns", "coredns")
    # The tests of supplemental groups need a user whose group is defined in the image.
    user = "user-defined-in-image"
    layer.file("etc/passwd", f"{PASSWD}{user}:x:1000:1000::/home/{user}:/bin/sh\n").directory(f"home/{user}")
    layer.file("etc/group", f"{GROUP}{user}:x:1000:\ngroup-defined-in-image:x:50000:{user}\n")
    for path in porter_certificate(programs):
        layer.copy(path, path.name, 0o644)
    # `agnhost fake-registry-server` serves the pause image under the tag "testing".
    manifest = pause.manifest["digest"]
    for digest, data in pause.blobs.items():
        layer.file(f"var/registry/pause/{'manifests' if digest == manifest else 'blobs'}/{digest}", data)
    return layer.file("var/registry/pause/manifests/testing", manifest + "\n")


def nginx_layer():
    layer = Layer().program(debian("nginx"), "usr/sbin/nginx").copy(FILES / "nginx.conf", "etc/nginx/nginx.conf", 0o644)
    page = "<!DOCTYPE html>\n<html><head><title>Welcome to nginx!</title></head><body><h1>Welcome to nginx!</h1></body></html>\n"
    return layer.file("usr/share/nginx/html/index.html", page).directory("var/log/nginx").directory("var/lib/nginx").directory("run")


def website_layer(name):
    layer = Layer().file(f"{name}.jpg", name).file("data.json", json.dumps({"image": f"{name}.jpg"}) + "\n")
    # The test of image volumes looks for the name of upstream's base image in this file.
    return layer.file("etc/os-release", 'NAME="Stand-in for Alpine Linux"\n')


def main(cache):
    programs, out = cache / "images/bin", cache / "images/out"
    names = upstream_names(cache)
    pause = Image(names["Pause"], [Layer().copy(compile_c("pause", programs), "pause")], Entrypoint=["/pause"], User="65535:65535")
    busybox, tools, nginx = busybox_layer(programs), tools_layer(), nginx_layer()
    agnhost = [busybox, tools, agnhost_layer(programs, pause)]
    nonewprivs = Layer().copy(programs / "nnp", "usr/local/bin/nnp", 0o6755)
    apiserver = Layer().copy(programs / "sample-apiserver", "sample-apiserver").directory("tmp", 0o1777)
    etcd = Layer().copy(programs / "image-etcd", "usr/local/bin/etcd").directory("tmp", 0o1777)
    consumer = Layer().copy(programs / "consumer", "consumer").copy(programs / "consume-cpu", "consume-cpu/consume-cpu")
    consumer.program(debian("stress"), "usr/bin/stress")
    images = [
        pause,
        *(Image(names[key], agnhost, Entrypoint=["/agnhost"], Cmd=["pause"]) for key in ("Agnhost", "AgnhostPrev")),
        *(
            Image(names[key], [*agnhost, website_layer(key.lower())], Entrypoint=["/agnhost"], Cmd=["test-webserver"])
            for key in ("Nautilus", "Kitten")
        ),
        Image(names["BusyBox"], [busybox], Cmd=["sh"]),
        Image(names["GlibcDnsTesting"], [busybox, tools], Cmd=["/bin/bash"]),
        *(
            Image(names[key], [busybox, nginx], Cmd=["nginx", "-g", "daemon off;"], StopSignal="SIGQUIT")
            for key in ("Nginx", "NginxNew")
        ),
        Image(names["Nonewprivs"], [busybox, nonewprivs], Cmd=["nnp"]),
        Image(names["NonRoot"], [busybox], Cmd=["sh"], User="1234"),
        Image(names["APIServer"], [apiserver], Entrypoint=["/sample-apiserver"]),
        Image(names["ResourceConsumer"], [busybox, consumer], Entrypoint=["/consumer"]),
        Image(names["Etcd"], [etcd], Cmd=["etcd"]),
    ]
    # The sandbox image of tests/reference-node.
    write_archive([pause], out / f"{pause.name.replace(':', '-')}.tar")
    write_archive(images, out / "all.tar")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]))
