"""The machines' networks: isolated bridges in one network namespace, with an nftables table for partitions."""
import re
from pathlib import Path

from .host import run
from .settings import NAMESPACE

NAMESPACE_FILE = Path("/run/netns", NAMESPACE)
ENTER = ["nsenter", f"--net={NAMESPACE_FILE}", "--"]
# At priority 0, br_netfilter could take the frames first.
RULES = """table bridge partitions {
    set pairs { type ether_addr . ifname; }
    set isolated { type ifname; }
    chain in { type filter hook prerouting priority -200; iifname @isolated drop; }
    chain out { type filter hook postrouting priority -200; oifname @isolated drop; ether saddr . oifname @pairs drop; }
}"""


def ip(*arguments):
    return run(*ENTER, "ip", *arguments)


def nft(commands):
    run(*ENTER, "nft", commands)


def links():
    return set(re.findall(r"^\w+", ip("-brief", "link"), re.MULTILINE))


def attach(machine):
    """Creates the namespace, bridges and taps that the machine needs, unless they exist."""
    if not NAMESPACE_FILE.exists():
        run("ip", "netns", "add", NAMESPACE)
        ip("link", "set", "lo", "up")
        nft(RULES)
    existing = links()
    for network in machine.networks():
        bridge, tap = f"br{network}", machine.tap(network)
        if bridge not in existing:
            ip("link", "add", bridge, "type", "bridge", "forward_delay", "0", "mcast_snooping", "0")
            ip("address", "add", f"10.77.{network}.254/24", "dev", bridge)
            ip("link", "set", bridge, "up")
        if tap not in existing:
            ip("tuntap", "add", tap, "mode", "tap")
            ip("link", "set", tap, "master", bridge, "up")


def detach(machine):
    if NAMESPACE_FILE.exists():
        for tap in links().intersection(map(machine.tap, machine.networks())):
            ip("link", "delete", tap)


def remove():
    if NAMESPACE_FILE.exists():
        run("ip", "netns", "delete", NAMESPACE)


def isolate(machine):
    for network in machine.networks():
        nft(f"add element bridge partitions isolated {{ {machine.tap(network)} }}")


def drop_traffic(sender, receiver):
    for network in sender.networks():
        nft(f"add element bridge partitions pairs {{ {sender.mac(network)} . {receiver.tap(network)} }}")


def heal():
    nft("flush set bridge partitions pairs; flush set bridge partitions isolated")
