"""The part `objects`: each object from its creation through updates by several managers to its deletion."""
import copy
import functools
import json
import sys
import urllib.parse

from . import mutations
from .compare import compare
from .objects import DRY_RUN_KINDS, container_patch, merge, renamed, with_field
from .pair import CONTROLLER_TIMEOUT, wait_until
from .server import JSON, PATCH_TYPES, PROTOBUF

SERVER_METADATA = ("resourceVersion", "uid", "creationTimestamp", "managedFields", "generation", "selfLink")
METADATA_ONLY = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"
PROGRESS_INTERVAL = 100


def check(pair, manifests):
    """Returns the number of objects whose requests could not be completed."""
    covered, failures = set(), 0
    creatable = [(manifest, resource) for manifest in manifests if (resource := pair.resource_of(manifest)) and "create" in resource.verbs]
    if skipped := len(manifests) - len(creatable):
        print(f"skipped {skipped} objects of kinds that upstream does not serve or create", file=sys.stderr)
    for number, (manifest, resource) in enumerate(creatable, 1):
        try:
            check_object(pair, prepare(manifest, resource, pair.namespace, number), resource, covered)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            # A malformed manifest must not discard the results of a long run.
            failures += 1
            print(f"failed to process {resource.kind} {(manifest.get('metadata') or {}).get('name')}: {error!r}", file=sys.stderr)
        if number % PROGRESS_INTERVAL == 0:
            print(f"{number} of {len(creatable)} objects", file=sys.stderr)
    return failures


def prepare(manifest, resource, namespace, number):
    """A copy with a unique name in the run's namespace."""
    metadata = {key: value for key, value in (manifest.get("metadata") or {}).items() if key not in SERVER_METADATA}
    if resource.kind not in DRY_RUN_KINDS and resource.kind != "TokenReview":
        name = (metadata.pop("generateName", None) or "").lower() or metadata.get("name") or "x"
        metadata["name"] = str(name)[:50].rstrip("-.") + f"-{number}"
    if resource.namespaced:
        metadata["namespace"] = namespace
    return copy.deepcopy({**manifest, "metadata": metadata})


def check_object(pair, manifest, resource, covered):
    pair.section = "objects"
    pair.create_dependencies(manifest)
    is_dry_run, collection = resource.kind in DRY_RUN_KINDS, resource.collection(pair.namespace)
    path = f"{collection}/{urllib.parse.quote(str(manifest['metadata'].get('name')))}"
    responses = pair.check(resource.kind, "POST", f"{collection}?fieldManager=first{'&dryRun=All' if is_dry_run else ''}", manifest)
    is_accepted = all(response.code == 201 for response in responses)
    # Mutations of a rejected object would only repeat its error.
    is_mutable = is_accepted and "get" in resource.verbs
    if is_dry_run:
        if is_mutable:
            mutations.check(pair, manifest, collection, None, covered)
        return
    if is_accepted:
        wait_for_controllers(pair, resource, path)
        check_protobuf(pair, collection, renamed(manifest, "p"))
    if is_mutable:
        mutations.check(pair, manifest, collection, path, covered)
        check_updates(pair, manifest, resource, path)
        return
    for server, response in zip(pair.servers, responses, strict=True):
        if response.code == 201:
            server.send("DELETE", path + "?gracePeriodSeconds=0")


def check_protobuf(pair, collection, manifest):
    """Both servers decode what upstream encoded, and upstream decodes what both encoded. The results are compared as JSON."""
    kind, path, headers = manifest["kind"], f"{collection}?dryRun=All&fieldManager=first", {"Content-Type": PROTOBUF}
    encoded = pair.send("POST", path, manifest, {"Content-Type": JSON, "Accept": PROTOBUF})
    if any(response.code != 201 for response in encoded):
        return
    decoded = [pair.upstream.send("POST", path, response.raw, headers) for response in encoded]
    # Upstream rejects its own output for Jobs (their labels contain a uid) and Services (dry runs get an address out of range).
    if decoded[0].code == 201:
        pair.check(kind, "POST", path, encoded[0].raw, headers, note="(reading protobuf)")
        found = [difference._replace(category=f"written as protobuf: {difference.category}") for difference in compare(*decoded)]
        pair.record(f"POST {path} (writing protobuf) {json.dumps(manifest)[:300]}", kind, found)


def check_updates(pair, manifest, resource, path):
    pair.section = "objects"
    for method, suffix, body, patch_type in updates(pair, manifest, resource):
        headers = {"Content-Type": PATCH_TYPES[patch_type]} if patch_type else None
        pair.check(resource.kind, method, path + suffix, body, headers, live=True)
        if method != "GET":
            wait_for_controllers(pair, resource, path)
    pair.check(resource.kind, "GET", path, headers={"Accept": METADATA_ONLY}, live=True)
    options = {"gracePeriodSeconds": 0, "kind": "DeleteOptions", "apiVersion": "v1"}
    pair.check(resource.kind, "DELETE", f"{path}?propagationPolicy=Background", options, live=True)


def updates(pair, manifest, resource):
    """Yields (method, what follows the object's path, body, type of patch)."""
    metadata, containers, annotation = manifest["metadata"], container_patch(manifest), "/metadata/annotations/a~1b"
    labeled = with_field(manifest, ("metadata", "labels"), {**(metadata.get("labels") or {}), "updated": "yes"})
    rival = with_field(copy.deepcopy(manifest), ("metadata", "labels"), {"fifth": "6", "rival": "1"})
    merge(rival, containers)
    yield "GET", "", None, None
    yield "PUT", "?fieldManager=second", labeled, None
    yield "PATCH", "?fieldManager=third", {"metadata": {"labels": {"third": "1"}, "annotations": {"a/b": "c"}}, **containers}, "strategic"
    yield "PATCH", "?fieldManager=fourth", {"metadata": {"labels": {"third": None}, "annotations": {"a/b": "d"}}}, "merge"
    yield "PATCH", "?fieldManager=fifth", [
        {"op": "test", "path": annotation, "value": "d"},
        {"op": "remove", "path": annotation},
        {"op": "add", "path": "/metadata/labels/fifth", "value": "5"},
    ], "json"
    yield "PATCH", "?fieldManager=fifth", [{"op": "test", "path": "/metadata/name", "value": "no"}], "json"
    yield "PATCH", "?fieldManager=applier", manifest, "apply"
    yield "PATCH", "?fieldManager=rival", rival, "apply"
    yield "PATCH", "?fieldManager=rival&force=true", rival, "apply"
    yield "PATCH", "?fieldManager=applier&force=true", {**manifest, "metadata": {"name": metadata["name"]}}, "apply"
    if pair.has_subresource(resource, "status"):
        yield "PATCH", "/status?fieldManager=sixth", {"metadata": {"annotations": {"by": "status"}}, "spec": {"x": 1}}, "merge"
    if pair.has_subresource(resource, "scale"):
        yield "GET", "/scale", None, None
        yield "PATCH", "/scale?fieldManager=scaler", {"spec": {"replicas": 3}}, "merge"
        yield "GET", "", None, None


def wait_for_controllers(pair, resource, path):
    """Later responses for a Deployment depend on whether its controller has set the revision annotation in between."""
    if resource.kind == "Deployment":
        for server in pair.servers:
            if not wait_until(functools.partial(is_observed, server, path)):
                print(f"not observed within {CONTROLLER_TIMEOUT} s: {server.address}{path}", file=sys.stderr)


def is_observed(server, path):
    response = server.send("GET", path)
    if response.code != 200:
        return True
    metadata, spec, status = (response.body[key] for key in ("metadata", "spec", "status"))
    has_revision = spec.get("paused") or "deployment.kubernetes.io/revision" in metadata.get("annotations", {})
    return has_revision and status.get("observedGeneration") == metadata["generation"]
