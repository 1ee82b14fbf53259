"""deb, rpm and apk packages, written by nfpm."""
import json
import os
import re
from pathlib import Path

from .binary import Build
from .release import CHECKOUT, DESCRIPTION, HERE, Release, run

FORMATS = ("deb", "rpm", "apk")
# The calls of scripts.sh for each of nfpm's hooks. The formats tell an upgrade from a removal in different ways.
HOOKS = {
    "deb": {
        "preinstall": 'if [ "$1" = install ]; then refuse_script_installation; [ -z "${2:-}" ] || touch "$REINSTALLING"; fi',
        "postinstall": 'if [ "$1" = configure ]; then after_unpack; fi',
        "preremove": 'if [ "$1" = remove ]; then stop_node_keeping_links; fi',
        "postremove": 'if [ "$1" = purge ]; then purge; fi; reload_units',
    },
    "rpm": {
        "preinstall": 'if [ "$1" = 1 ]; then refuse_script_installation; fi',
        "postinstall": "after_unpack",
        "preremove": 'if [ "$1" = 0 ]; then stop_node; fi',
        "postremove": "reload_units",
    },
    "apk": {"preinstall": "refuse_script_installation", "postinstall": "after_unpack", "preremove": "stop_node"},
}


def owned_files(build: Build, kind: str, licences: dict[str, bytes]) -> dict[str, tuple[bytes, int]]:
    """What the packages and the image have in common."""
    files = {"usr/bin/coracle": (build.program, 0o755), "usr/lib/coracle/packaged": (f"{kind}\n".encode(), 0o644)}
    return files | {f"usr/share/doc/coracle/{name}": (text, 0o644) for name, text in licences.items()}


def service_file(template: str, role: str, name: str) -> bytes:
    """Fills in a template of `coracle install`. Without arguments, stop-pods finds the data directory in the configuration."""
    values = {
        "SERVICE": name,
        "BINARY": "/usr/bin/coracle",
        "ARGUMENTS": f"'{role} '" if template == "openrc" else f"{role} ",
        "STOP_ARGUMENTS": "",
        "DATA_DIR": "/var/lib/coracle",
        "RESTART_MARKER": "/var/lib/coracle/restarting",
        "ENVIRONMENT_FILE": f"/etc/systemd/system/{name}.service.env",
        "LOG": f"/var/log/{name}.log",
    }
    text = (CHECKOUT / "src/machine/cli/install/templates" / template).read_text()
    return re.sub(r"@(\w+)@", lambda match: values[match[1]], text).encode()


def services(kind: str) -> dict[str, tuple[bytes, int]]:
    files = {}
    for role, name in (("server", "coracle"), ("agent", "coracle-agent")):
        if kind == "apk":
            paths = {"openrc": f"etc/init.d/{name}", "logrotate": f"etc/logrotate.d/{name}"}
        else:
            paths = {"unit": f"usr/lib/systemd/system/{name}.service", "pods_unit": f"usr/lib/systemd/system/{name}-pods.service"}
        for text, path in paths.items():
            files[path] = service_file(text, role, name), 0o755 if text == "openrc" else 0o644
    return files


def package(release: Release, build: Build, kind: str, licences: dict[str, bytes], work: Path) -> bytes:
    def stage(name: str, content: bytes) -> str:
        path = work / "package" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        # nfpm copies the time of the scripts into an apk.
        os.utime(path, (release.epoch, release.epoch))
        return str(path)

    def script(name: str, calls: str) -> str:
        return stage(name, (HERE / "scripts.sh").read_bytes() + f"\n{calls}\n".encode())

    files = owned_files(build, kind, licences) | services(kind)
    contents = [{"src": stage(path, content), "dst": f"/{path}", "file_info": {"mode": mode}} for path, (content, mode) in files.items()]
    contents += [{"dst": path, "type": "dir", "file_info": {"mode": 0o755}} for path in ("/usr/lib/coracle", "/usr/share/doc/coracle")]
    version, _, prerelease = release.version.partition("-")
    config = {
        "name": "coracle",
        "arch": build.arch.nfpm,
        "version": version,
        "prerelease": prerelease.replace(".", ""),
        "section": "admin",
        "priority": "optional",
        "maintainer": release.maintainer,
        "description": DESCRIPTION,
        "license": "Apache-2.0",
        "mtime": release.timestamp,
        "depends": ["ca-certificates"],
        # Replicated volumes need them. apt would install a recommendation, and drbd-utils then loads its module at every boot.
        "suggests": ["drbd-utils", "e2fsprogs"],
        "contents": contents,
        "scripts": {hook: script(hook, calls) for hook, calls in HOOKS[kind].items()},
        "deb": {"compression": "gzip" if release.fast else "xz"},
        "rpm": {"compression": "gzip:1" if release.fast else "xz", "buildhost": "localhost"},
        "apk": {"scripts": {"postupgrade": script("postupgrade", "after_unpack")}},
    }
    target = work / f"package.{kind}"
    run(release.nfpm, "package", "--config", stage("nfpm.json", json.dumps(config).encode()), "--packager", kind, "--target", target,
        env={"SOURCE_DATE_EPOCH": str(release.epoch)})
    return target.read_bytes()
