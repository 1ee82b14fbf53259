"""The part `static`: discovery, OpenAPI, the objects of an empty cluster, empty tables and `kubectl explain`."""
from . import kubectl, openapi
from .compare import Difference, compare_names
from .diff import differences
from .normalize import INSTALLATION_PATHS, RANDOM, normalize
from .server import TABLE

AGGREGATED = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
VOLATILE_RESOURCES = ("events", "leases", "componentstatuses")


def check(pair):
    pair.section = "discovery and documents"
    for path in ("/api", "/apis"):
        pair.check("discovery", "GET", path)
        pair.check("aggregated discovery", "GET", path, headers={"Accept": AGGREGATED})
    for path in pair.prefixes + [prefix.rsplit("/", 1)[0] for prefix in pair.prefixes[1:]]:
        pair.check("discovery", "GET", path)
    openapi.check(pair)

    listable = [resource for resource in pair.resources if "list" in resource.verbs]
    pair.section = "objects of an empty cluster"
    for resource in listable:
        if resource.name not in VOLATILE_RESOURCES:
            path = f"{resource.prefix}/{resource.name}"
            pair.record(f"GET {path}", resource.kind, compare_lists(resource, *(by_name(server.get(path)) for server in pair.servers)))

    pair.section = "tables, empty"
    for resource in listable:
        pair.check(resource.kind, "GET", resource.collection("none") + "?fieldSelector=metadata.name%3Dnone", headers={"Accept": TABLE})

    for resource in pair.resources:
        if "/" not in resource.name and "get" in resource.verbs:
            kubectl.check(pair, f"kubectl explain {resource.name} --recursive --api-version={resource.api_version}", resource.kind)


def by_name(listing):
    items = listing.get("items") or []
    return {f"{item['metadata'].get('namespace', '')} {RANDOM.sub('RANDOM', item['metadata']['name'])}".strip(): item for item in items}


def compare_lists(resource, theirs, ours):
    yield from compare_names(resource.kind + " {} on an empty cluster", theirs, ours)
    for name in sorted(theirs.keys() & ours.keys()):
        objects = normalize(theirs[name]), normalize(ours[name])
        for item in objects:
            if "rbac" in resource.prefix and "rules" in item:
                item["rules"] = sorted(permissions(item["rules"] or []))
        for path, *values in differences(*objects):
            if not INSTALLATION_PATHS.search(resource.kind + path):
                yield Difference(resource.kind + (".managedFields" if "managedFields" in path else path), *values, name)


def permissions(rules):
    """The single permissions of RBAC rules, so that their grouping does not matter."""
    for rule in rules:
        names = " ".join(rule.get("resourceNames", []))
        for verb in rule.get("verbs", []):
            yield from (f"{verb} {url}" for url in rule.get("nonResourceURLs", []))
            for group in rule.get("apiGroups", []):
                yield from (f"{verb} {resource}.{group} {names}".strip() for resource in rule.get("resources", []))
