"""The part `settled`: objects, their table rows and their dependents after the controllers have acted on them."""
import json
import re
import time
import urllib.parse
from collections import Counter, defaultdict

from .compare import Difference
from .diff import differences
from .normalize import GENERATED_SUFFIX, normalize
from .objects import DRY_RUN_KINDS
from .server import TABLE

OBJECTS_PER_KIND = 8
# These would affect the other objects.
EXCLUDED_KINDS = DRY_RUN_KINDS | {"Node", "Namespace", "ResourceQuota", "LimitRange", "FlowSchema", "PriorityLevelConfiguration"}
DEPENDENTS = {
    "replicasets": "/apis/apps/v1", "pods": "/api/v1", "endpoints": "/api/v1", "endpointslices": "/apis/discovery.k8s.io/v1",
    "jobs": "/apis/batch/v1", "controllerrevisions": "/apis/apps/v1", "persistentvolumeclaims": "/api/v1",
}


def check(pair, manifests, seconds):
    pair.section = "objects and tables after the controllers"
    created = list(create(pair, manifests))
    time.sleep(seconds)
    for path, kind in created:
        pair.check(kind, "GET", path)
        pair.check(kind, "GET", path, headers={"Accept": TABLE}, ignored_paths=r"managedFields|^\.metadata")
    for name, prefix in DEPENDENTS.items():
        theirs, ours = (by_owner(server.get(f"{prefix}/namespaces/{pair.namespace}/{name}")) for server in pair.servers)
        for owner in sorted(theirs | ours):
            pair.record(f"{name} of {owner}", name, compare_dependents(name, theirs[owner], ours[owner]))
    for path, _ in created:
        pair.send("DELETE", path + "?gracePeriodSeconds=0&propagationPolicy=Background")


def create(pair, manifests):
    """Yields the path and kind of each object that both servers accept."""
    counts = Counter()
    for manifest in manifests:
        kind, resource = manifest["kind"], pair.resource_of(manifest)
        if not resource or kind in EXCLUDED_KINDS or counts[kind] >= OBJECTS_PER_KIND or not {"get", "create"} <= set(resource.verbs):
            continue
        metadata = {key: value for key, value in (manifest.get("metadata") or {}).items() if key in ("labels", "annotations", "name")}
        metadata["name"] = str(metadata.get("name", "x"))[:40].rstrip("-.") + f"-s{counts.total()}"
        pair.create_dependencies(manifest)
        collection = resource.collection(pair.namespace)
        path = f"{collection}/{urllib.parse.quote(metadata['name'])}"
        if all(response.code == 201 for response in pair.send("POST", collection, {**manifest, "metadata": metadata})):
            counts[kind] += 1
            yield path, kind
        else:
            pair.send("DELETE", path)


def by_owner(listing):
    owned = defaultdict(list)
    for item in listing.get("items", []):
        for owner in item["metadata"].get("ownerReferences", []):
            name = re.sub(r"-[a-z0-9]{5,10}$", "", owner["name"]) if owner["kind"] == "ReplicaSet" else owner["name"]
            owned[name].append(json.loads(GENERATED_SUFFIX.sub("HASH", json.dumps(normalize(item)))))
    return owned


def compare_dependents(name, theirs, ours):
    if len(theirs) != len(ours):
        yield Difference(f"number of {name} of one owner", len(theirs), len(ours))
        return
    for items in zip(theirs, ours, strict=True):
        for path, *values in differences(*items):
            yield Difference(name + (".managedFields" if "managedFields" in path else path), *values)
