"""Folders and environment variables."""
import os
import zlib
from pathlib import Path

STATE = Path(os.path.abspath(os.environ.get("VMRIG_DIR") or Path.home() / ".cache/vmrig"))
BASE = STATE / "base"
MACHINES = STATE / "vm"
# Derived from the folder, so that several rigs can run side by side.
NAMESPACE = f"vmrig-{zlib.crc32(bytes(STATE)):08x}"

SUITE = os.environ.get("VMRIG_SUITE", "bookworm")
EXTRA_PACKAGES = os.environ.get("VMRIG_PACKAGES", "").split()
ACCELERATOR = os.environ.get("VMRIG_ACCEL", "tcg")
BOOT_TIMEOUT = float(os.environ.get("VMRIG_TIMEOUT", "240"))

# Must match the arguments in guest/agent.service.
AGENT_PORTS = 4
