"""The base image that all machines share: a kernel, an initramfs and a Debian root file system."""
import hashlib
import os
import re
import shutil
import struct
import subprocess
import sys
from pathlib import Path

from .host import RigError, allocated_mib, locked, run
from .machine import Machine
from .settings import BASE, EXTRA_PACKAGES, STATE, SUITE

TESTS = Path(__file__).resolve().parents[2]
GUEST = TESTS / "vm/guest"
PACKAGES = "systemd systemd-sysv udev dbus kmod iproute2 nftables ca-certificates curl iputils-ping procps apparmor".split()
# In the order in which they are loaded.
MODULES = "virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci virtio_blk".split()
# Unused here, and each one slows the boot.
MASKED_UNITS = """getty@tty1 serial-getty@ttyS0 apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer e2scrub_reap dpkg-db-backup.timer
    fstrim.timer sys-kernel-debug.mount sys-kernel-tracing.mount modprobe@drm modprobe@efi_pstore systemd-update-utmp""".split()


def digest_of_inputs():
    guest_files = [(GUEST / name).read_text() for name in ("agent", "agent.service", "init")]
    return hashlib.sha256(repr((SUITE, PACKAGES + EXTRA_PACKAGES, MASKED_UNITS, guest_files)).encode()).hexdigest()


def build(force=False):
    """Builds the image unless the cached one has the same inputs."""
    stamp, work = BASE / "ok", BASE / "build"
    STATE.mkdir(parents=True, exist_ok=True)
    with locked(STATE / "lock"):
        if not force and stamp.exists() and stamp.read_text() == digest_of_inputs():
            return
        if Machine.all():
            raise RigError("the base image must be rebuilt, but machines still use it; run: rig down --all")
        shutil.rmtree(BASE, ignore_errors=True)
        print(f"rig: building a Debian {SUITE} image in {BASE}", file=sys.stderr)
        unpacked = work / "unpacked"
        release = unpack_boot_packages(work, unpacked)
        (BASE / "vmlinux").write_bytes(decompress_kernel(unpacked / f"boot/vmlinuz-{release}"))
        build_initramfs(work / "initrd", unpacked)
        build_disk(work / "root", unpacked, release)
        shutil.rmtree(work)
        stamp.write_text(digest_of_inputs())
        print(f"rig: the image takes {sum(map(allocated_mib, BASE.iterdir()))} MiB", file=sys.stderr)


def unpack_boot_packages(work, target):
    """Unpacks the suite's kernel and busybox, and returns the kernel's release."""
    environment = {**os.environ, "APT_CONFIG": run(TESTS / "support/apt-config", work / "apt", SUITE).strip()}
    kernel = re.search(r"Depends: linux-image-(\S+)", run("apt-cache", "depends", "linux-image-cloud-amd64", env=environment))
    if not kernel:
        raise RigError(f"Debian {SUITE} has no package linux-image-cloud-amd64")
    run("apt-get", "download", "-q", f"linux-image-{kernel[1]}", "busybox-static", cwd=work, env=environment)
    for package in work.glob("*.deb"):
        run("dpkg-deb", "--extract", package, target)
    return kernel[1]


def decompress_kernel(path):
    """The ELF file inside a bzImage. Under emulation, the kernel's own decompressor would add a second to each boot."""
    # The offsets are those of Documentation/arch/x86/boot.rst: setup_sects, payload_offset and payload_length.
    image = path.read_bytes()
    offset, length = struct.unpack_from("<II", image, 0x248)
    offset += ((image[0x1F1] or 4) + 1) * 512
    # lz4 reports an error for the size that follows the stream, so only its output is checked.
    kernel = subprocess.run(["lz4", "-dcq"], input=image[offset:offset + length], capture_output=True).stdout
    if not kernel.startswith(b"\x7fELF"):
        raise RigError(f"cannot decompress {path.name}: only kernels compressed with lz4 are supported")
    return kernel


def install_program(source, target):
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source, target)
    target.chmod(0o755)


def build_initramfs(root, unpacked):
    install_program(unpacked / "bin/busybox", root / "bin/busybox")
    install_program(GUEST / "init", root / "init")
    for module in (unpacked / "lib/modules").rglob("*.ko"):
        if module.stem in MODULES:
            shutil.copy(module, root)
    (root / "mods").write_text("\n".join(MODULES) + "\n")
    run("sh", "-c", 'find . | bin/busybox cpio -o -H newc >"$0"', BASE / "initrd", cwd=root)


def build_disk(root, unpacked, release):
    run("debootstrap", "--variant=minbase", "--include=" + ",".join(PACKAGES + EXTRA_PACKAGES), SUITE, root)
    run("cp", "-a", unpacked / "lib/modules", f"{root}/lib/")
    run("chroot", root, "depmod", release)
    for name in ("etc/machine-id", "etc/fstab", "etc/resolv.conf", "etc/.updated", "var/.updated"):
        # With systemd-resolved, resolv.conf is a link.
        if not (root / name).is_symlink():
            (root / name).write_text("")
    # The stock profiles would take seconds to compile at the first boot.
    for profile in (root / "etc/apparmor.d").iterdir():
        if profile.is_file():
            profile.unlink()
    shutil.copyfile(GUEST / "agent.service", root / "etc/systemd/system/vmrig-agent.service")
    install_program(GUEST / "agent", root / "usr/local/sbin/vmrig-agent")
    run("chroot", root, "systemctl", "--root=/", "enable", "systemd-networkd", "vmrig-agent")
    run("chroot", root, "systemctl", "--root=/", "mask", *MASKED_UNITS)
    run("rm", "-rf", root / "var/cache/apt", root / "var/lib/apt/lists")
    run("truncate", "-s", "8G", BASE / "base.img")
    run("mkfs.ext4", "-q", "-F", "-m", "1", "-E", "lazy_itable_init=0,lazy_journal_init=0", "-d", root, BASE / "base.img")
