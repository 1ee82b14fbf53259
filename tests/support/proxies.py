"""Installs and configures other proxies, for the ingress benchmark and the ingress differential. Run it to only install them."""

import os
import re
import tempfile
from pathlib import Path

from hosts import TESTS, run

TOOLS = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "coracle-tools" / "ingress"
TRAEFIK = "traefik=3.7.1"
PACKAGES = ["nginx", "haproxy", "nghttp2-client"]


def install() -> None:
    script = '. "$0"; install_packages curl openssl; install_from_conda ingress/conda "$1"'
    run("bash", "-ec", script, TESTS / "support/install.sh", TRAEFIK, timeout=None)
    debian = TOOLS / "debian"
    if not debian.exists():
        run("bash", "-ec", '. "$0"; apt_get update -qq', TESTS / "support/install.sh", timeout=None)
        missing = re.findall(r"^Inst (\S+)", run("apt-get", "install", "-s", "--no-install-recommends", *PACKAGES), re.MULTILINE)
        with tempfile.TemporaryDirectory(dir=TOOLS) as downloads:
            run("apt-get", "download", *{*PACKAGES, *missing}, cwd=downloads)
            for package in Path(downloads).glob("*.deb"):
                run("dpkg-deb", "-x", package, f"{downloads}/root")
            Path(downloads, "root").rename(debian)
    os.environ["PATH"] = f"{TOOLS}/conda/bin:{debian}/usr/sbin:{debian}/usr/bin:{os.environ['PATH']}"
    os.environ["LD_LIBRARY_PATH"] = ":".join(map(str, [*debian.glob("usr/lib/*-linux-*"), *debian.glob("lib/*-linux-*")]))


def nginx(directory: Path, name: str, servers: str, connections: int = 1024) -> list[str]:
    temporary = "".join(f"{kind}_temp_path {directory}/{name};" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    (directory / f"{name}.conf").write_text(f"""daemon off; worker_processes 1; pid {directory}/{name}.pid; error_log stderr;
        events {{ worker_connections {connections}; }}
        http {{ access_log off; keepalive_requests 100000000; server_names_hash_max_size 8192; {temporary} {servers} }}""")
    return ["nginx", "-e", "stderr", "-c", f"{directory}/{name}.conf"]


if __name__ == "__main__":
    install()
