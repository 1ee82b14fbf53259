"""Runs variants, whose format is described in variants.yaml."""
import copy
import shlex
import time

from . import images
from .observe import mask, observe_events, observe_output, observe_status
from .status import states

DEFAULT_SETTLE = 4
# A class, a container or command, and a key; then the value.
Observations = dict[tuple[str, str, str], str]


def manifest(name, variant):
    spec = {"restartPolicy": "Never", "terminationGracePeriodSeconds": 2, **copy.deepcopy(variant)}
    for key in ("until", "settle", "then"):
        spec.pop(key, None)
    for index, container in enumerate(spec.get("initContainers", []) + spec["containers"]):
        container.setdefault("name", f"c{index}")
        container.setdefault("imagePullPolicy", "Never")
        image = container.get("image", "base")
        container["image"] = image if "/" in image else images.reference(image)
        if "probe" in container:
            container["command"] = ["/bin/probe", *container.pop("probe").split()]
        if "run" in container:
            container["command"] = ["/bin/sh", "-c", container.pop("run")]
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"variant": name}}, "spec": spec}


def run(cluster, name, variant):
    """Runs one variant and returns {(class, container or command, key): value}, masked."""
    cluster.request("POST", "pods", manifest(name, variant))
    until, settle = variant.get("until", "Ended"), variant.get("settle", DEFAULT_SETTLE)
    reached = cluster.wait_for(name, until, "Ended")
    time.sleep(settle)
    pod = reached if reached and not settle else cluster.versions[name][-1]
    seen = [("status", "", f"reaches {until}", str(bool(reached) and until in states(reached)))]
    for container in pod["spec"].get("initContainers", []) + pod["spec"]["containers"]:
        seen += observe_output(container["name"], cluster.logs(name, container["name"]))
    for command in variant.get("then", []):
        verb, *args = shlex.split(command)
        seen += observe_output(command, cluster.kubectl(verb, f"pod/{name}", *args, check=False))
        if verb == "delete":
            pod = cluster.wait_for(name, "Deleted") or cluster.versions[name][-1]
    seen += [*observe_status(pod), *observe_events(cluster, name)]
    cluster.request("DELETE", f"pods/{name}")
    return {(kind, part, mask(key, pod)): mask(value, pod) for kind, part, key, value in seen}
