"""Paths, defaults and the few flags that the rig implements (pkg/cli/cmds, pkg/configfilearg, pkg/nodeconfig)."""

import argparse
import base64
import hashlib
import json
import os
import socket
import subprocess
from pathlib import Path

import yaml

PROGRAMS = Path("/opt/programs")
VERSION = os.environ["RIG_VERSION"]
DATA = Path("/var/lib/rancher/k3s")
SERVER, AGENT = DATA / "server", DATA / "agent"
TLS, CRED = SERVER / "tls", SERVER / "cred"
CONFIG = Path("/etc/rancher/k3s/config.yaml")
POD_RANGE, SERVICE_RANGE, DNS, DOMAIN = "10.42.0.0/16", "10.43.0.0/16", "10.43.0.10", "cluster.local"
HIDDEN = "********"


def write(path, content, mode=0o600):
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".{path.name}")
    partial.write_text(content if isinstance(content, str) else json.dumps(content, indent=2))
    partial.chmod(mode)
    return partial.replace(path)


def link(path, target):
    path.parent.mkdir(parents=True, exist_ok=True)
    if not path.is_symlink():
        path.symlink_to(target)


def image(name):
    return next(line for line in (PROGRAMS / "image-list.txt").read_text().split() if f"{name}:" in line).removeprefix("docker.io/")


def compact(value):
    return json.dumps(value, separators=(",", ":"), sort_keys=True)


def arguments_of_file():
    for key, values in ((CONFIG.exists() and yaml.safe_load(CONFIG.read_text())) or {}).items():
        for value in values if isinstance(values, list) else [values]:
            yield f"--{key}={compact(value) if isinstance(value, bool) else value}"


class Settings(argparse.Namespace):
    def __init__(self, command_line):
        self.role, self.arguments = command_line[0], [*arguments_of_file(), *command_line[1:]]
        parser = argparse.ArgumentParser(f"k3s {self.role}", allow_abbrev=False)
        parser.add_argument("--server", default=os.environ.get("K3S_URL"))
        parser.add_argument("--token", default=os.environ.get("K3S_TOKEN"))
        for flag in ("--cluster-init", "--disable-helm-controller"):
            parser.add_argument(flag, nargs="?", const=True, type=json.loads)
        parser.add_argument("--write-kubeconfig-mode", default="600")
        for flag in ("--disable", "--tls-san", "--node-label"):
            parser.add_argument(flag, action="extend", type=lambda text: text.split(","), default=[])
        parser.parse_args(self.arguments, self)
        self.name = socket.gethostname()
        device = json.loads(subprocess.check_output("ip -json -4 route show default".split()))[0]["dev"]
        self.address = json.loads(subprocess.check_output(f"ip -json -4 address show {device}".split()))[0]["addr_info"][0]["local"]
        self.has_etcd = self.role == "server" and bool(self.cluster_init or self.server)

    def annotations(self):
        words = [self.role, *(word for item in self.arguments for word in (item.split("=", 1) if item.startswith("--") else [item]))]
        arguments = compact([HIDDEN if before == "--token" else word for before, word in zip(["", *words], words, strict=False)])
        environment = compact({key: HIDDEN if key == "K3S_TOKEN" else value for key, value in os.environ.items() if key.startswith("K3S_")})
        return {
            "k3s.io/hostname": self.name,
            "k3s.io/internal-ip": self.address,
            "k3s.io/node-args": arguments,
            "k3s.io/node-env": environment,
            "k3s.io/node-config-hash": base64.b32encode(hashlib.sha256((arguments + environment).encode()).digest()).decode(),
        }
