"""Turns statuses, events and output into observations: (class, container or command, key, value)."""
import collections
import json
import re

from .status import container_statuses, outcome

# What differs between any two nodes. Addresses and names of the node and the pod are added for each pod.
MASKS = [
    (r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)", "<time>"),
    (r"\.\.\d{4}(_\d\d){5}\.\d+", "..<time>"),
    (r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "<uid>"),
    (r"\b(containerd|coracle)://\w+", "<container>"),
    (r"\b[0-9a-f]{64}\b", "<hash>"),
    (r"kube-api-access-\w{5}", "kube-api-access"),
    (r"containerd-mount\d+", "containerd-mount"),
    (r"size=\d{7,}k", "size=<memory of the node>"),
    (r"\b10\.1?43\.\d+\.\d+\b", "<service address>"),
    (r"\b10\.\d+\.\d+\.254\b", "<gateway>"),
    (r"(.)\1{99,}", lambda run: f"<{len(run[0])} times {run[1]}>"),
]


def flatten(value, path=""):
    """(path, leaf) for each leaf. Items of a list are named by their name or type where they have one."""
    if isinstance(value, list) and all(isinstance(item, dict) for item in value):
        value = {item.get("name") or item.get("type") or index: item for index, item in enumerate(value)}
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from flatten(item, f"{path}.{key}" if path else key)
    else:
        yield path, value if isinstance(value, str) else json.dumps(value)


def observe_status(pod):
    for container in container_statuses(pod):
        yield "outcome", container["name"], "state", outcome(container)
    status = {key: value for key, value in pod["status"].items() if key not in ("initContainerStatuses", "containerStatuses")}
    for part, fields in [("", status), *((container["name"], container) for container in container_statuses(pod))]:
        for path, value in flatten(fields):
            if not re.search(r"(^|\.)(name|type|lastProbeTime)$", path) and value != "{}":
                yield "status message" if path.endswith("message") else "status", part, path, value


def observe_output(part, result):
    """Lines of the probe go into their classes. Order is kept within the other lines."""
    others = []
    for line in result.stdout.splitlines():
        if match := re.fullmatch(r"@(\w+) (.*?) = ?(.*)", line):
            yield match[1], part, match[2], match[3].strip()
        else:
            others.append(line)
    yield "output", part, "text", "|".join(others)
    yield "output", part, "exit code of kubectl", str(result.returncode)
    yield "error message", part, "kubectl", result.stderr.strip()


def observe_events(cluster, name):
    events = json.loads(cluster.request("GET", f"events?fieldSelector=involvedObject.name={name}"))["items"]
    messages = collections.defaultdict(set)
    for event in events:
        messages[f"{event['type']} {event['reason']}"].add(event.get("message", "").strip())
    for reason, texts in messages.items():
        yield "events", "", reason, "present"
        yield "event message", "", reason, " | ".join(sorted(texts))


def mask(text, pod):
    own = [(pod["status"].get("hostIP"), "<node address>"), (pod["status"].get("podIP"), "<pod address>"),
           (pod["spec"].get("nodeName"), "<node>"), (pod["metadata"]["namespace"], "<namespace>")]
    for pattern, replacement in [(rf"(?<![a-z0-9]){re.escape(value)}(?![a-z0-9])", label) for value, label in own if value] + MASKS:
        text = re.sub(pattern, replacement, text)
    return text
