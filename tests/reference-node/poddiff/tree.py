"""Observes the cgroups of a set of pods from the machine: the root of all pods, the QoS classes, each pod and each container."""
import pathlib
import re
import time
from collections.abc import Iterator
from typing import Any

from .cluster import Cluster
from .status import container_statuses
from .variant import Observations, manifest

NAME = "cgroup-tree"
ROOT = pathlib.Path("/sys/fs/cgroup")
# Upstream's kubelet brings the weights of the classes up to date once a minute.
UPDATE_PERIOD = 70
# The files that limit, weigh or protect a cgroup, in both versions.
SETTINGS = re.compile(r"""
    cpu\.(shares|cfs_\w+_us|weight|max|max\.burst|idle) | cpuset\.(cpus|mems) | pids\.max | cgroup\.max\.\w+ | devices\.list
    | memory\.((memsw\.|soft_)?limit_in_bytes|swappiness|min|low|(swap\.)?(high|max)|zswap\.max|oom\.group)
    | hugetlb\.\w+\.(rsvd\.)?(max|limit_in_bytes) | io\.(max|weight) | blkio\.(bfq\.)?weight""", re.VERBOSE)
# The kernel shows "no limit" as a word or as one of several large numbers.
UNLIMITED = 1 << 62


def hierarchies() -> list[pathlib.Path]:
    if (ROOT / "cgroup.controllers").exists():
        return [ROOT]
    return sorted({path.resolve() for path in ROOT.iterdir() if (path / "tasks").exists()})


def settings(folder: pathlib.Path) -> Iterator[tuple[str, str]]:
    for file in folder.iterdir():
        if SETTINGS.fullmatch(file.name):
            text = "|".join(sorted(file.read_text().strip().splitlines()))
            yield file.name, "max" if text.isdigit() and int(text) >= UNLIMITED else text


def cgroups(root: pathlib.Path, pod: dict[str, Any]) -> Iterator[tuple[str, pathlib.Path]]:
    """The cgroups of a pod and those above it in one hierarchy, with names that are the same on both nodes."""
    name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
    for folder in [*root.glob(f"*/kubepods/pod{uid}"), *root.glob(f"*/kubepods/*/pod{uid}")]:
        if folder.parent.name != "kubepods":
            yield "kubepods", folder.parents[1]
        yield folder.parent.name, folder.parent
        yield name, folder
        for status in container_statuses(pod):
            inner = folder / status.get("containerID", "absent").rpartition("/")[2]
            if inner.is_dir():
                yield f"{name}/{status['name']}", inner


def observe(cluster: Cluster, names: list[str], stage: str) -> Observations:
    found = [cgroup for root in hierarchies() for name in names for cgroup in cgroups(root, cluster.versions[name][-1])]
    if not found:
        raise RuntimeError(f"the pods have no cgroups below {ROOT}")
    return {("cgroup tree", f"{stage} {name}", file): value for name, folder in found for file, value in settings(folder)}


def run(cluster: Cluster, scene: dict[str, Any]) -> Observations:
    """The weights depend on all pods of the node, so no others may run meanwhile."""
    pods = scene["pods"]
    for name, spec in pods.items():
        cluster.request("POST", "pods", manifest(name, spec))
    for name in pods:
        if not cluster.wait_for(name, "Ready"):
            raise RuntimeError(f"{name} did not become ready")
    seen = observe(cluster, list(pods), "started")
    for name, patch in scene["resize"].items():
        cluster.kubectl("patch", "pod", name, "--subresource=resize", "--patch", patch)
    cluster.kubectl("delete", "pod", *scene["delete"])
    time.sleep(UPDATE_PERIOD)
    remaining = [name for name in pods if name not in scene["delete"]]
    seen |= observe(cluster, remaining, "changed")
    cluster.kubectl("delete", "pod", *remaining)
    return seen
