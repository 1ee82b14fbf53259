"""Errors, commands and locks on the test host."""
import contextlib
import fcntl
import os
import shutil
import subprocess

PACKAGE_OF_PROGRAM = {
    "qemu-system-x86_64": "qemu-system-x86", "qemu-img": "qemu-utils", "debootstrap": "debootstrap", "mkfs.ext4": "e2fsprogs",
    "lz4": "lz4", "ip": "iproute2", "nft": "nftables", "nsenter": "util-linux",
}


class RigError(Exception):
    exit_code = 1


class Unreachable(RigError):
    """The machine has stopped or does not respond."""
    exit_code = 255


def check_prerequisites():
    if os.geteuid():
        raise RigError("needs root")
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    if missing := sorted(package for program, package in PACKAGE_OF_PROGRAM.items() if not shutil.which(program)):
        raise RigError(f"missing packages; run: apt-get update && apt-get install --no-install-recommends {' '.join(missing)}")


def run(*command, **options):
    """Runs a command and returns its standard output."""
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, **options)
    if result.returncode:
        raise RigError(f"{' '.join(map(str, command))} failed:\n{(result.stdout + result.stderr)[-2000:]}")
    return result.stdout


@contextlib.contextmanager
def locked(path):
    with open(path, "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def allocated_mib(path):
    return path.stat().st_blocks // 2048
