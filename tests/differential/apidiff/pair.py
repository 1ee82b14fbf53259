"""Upstream's server and ours, with the namespace and the resources of one run."""
import json
import time
from typing import NamedTuple

from .compare import compare
from .objects import pod_spec
from .report import excerpt
from .server import JSON

CONTROLLER_TIMEOUT = 10
POLL_INTERVAL = 0.02


class Resource(NamedTuple):
    """An entry of upstream's discovery. `prefix` is the path of its group and version."""
    prefix: str
    name: str
    kind: str
    namespaced: bool
    verbs: list

    def collection(self, namespace):
        return f"{self.prefix}/namespaces/{namespace}/{self.name}" if self.namespaced else f"{self.prefix}/{self.name}"

    @property
    def api_version(self):
        return self.prefix.split("/", 2)[2]


def wait_until(condition):
    deadline = time.monotonic() + CONTROLLER_TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_INTERVAL)
    return True


class Pair:
    def __init__(self, upstream, ours, report):
        self.upstream, self.servers, self.report = upstream, (upstream, ours), report
        self.namespace = f"diff-{int(time.time()) % 100000}"
        # The line of the report under which requests are counted.
        self.section = ""
        self.dependencies = set()
        for server in self.servers:
            if (response := server.send("GET", "/apis")).code != 200:
                raise SystemExit(f"discovery of {server.address} failed: {excerpt(response.body)}")
        groups = upstream.get("/apis")["groups"]
        self.prefixes = ["/api/v1"] + [f"/apis/{version['groupVersion']}" for group in groups for version in group["versions"]]
        self.resources = [Resource(prefix, entry["name"], entry["kind"], entry["namespaced"], entry["verbs"])
                          for prefix in self.prefixes for entry in upstream.get(prefix).get("resources", [])]

    def resource_of(self, manifest):
        """None if upstream does not serve the kind."""
        wanted = manifest["apiVersion"], manifest["kind"]
        return next((entry for entry in self.resources if (entry.api_version, entry.kind) == wanted and "/" not in entry.name), None)

    def has_subresource(self, resource, name):
        return any((entry.prefix, entry.name) == (resource.prefix, f"{resource.name}/{name}") for entry in self.resources)

    def send(self, method, path, body=None, headers=None, anonymous=False):
        """Sends a request to both servers and returns the responses. A tuple as `body` has one body for each server."""
        bodies = body if isinstance(body, tuple) else (body, body)
        headers = {**({} if body is None else {"Content-Type": JSON}), **(headers or {})}
        return [server.send(method, path, encode(own), headers, anonymous) for server, own in zip(self.servers, bodies, strict=True)]

    def check(self, kind, method, path, body=None, headers=None, anonymous=False, note="", live=False, ignored_paths=None):
        """Like `send`, and records the differences of the responses."""
        responses = self.send(method, path, body, headers, anonymous)
        text = encode(body[0] if isinstance(body, tuple) else body) or ""
        shown_headers = [f"{name}: {value}" for name, value in (headers or {}).items()]
        request = " ".join(filter(None, [method, path, *shown_headers, note, excerpt(str(text), 700)]))
        self.record(request, kind, compare(*responses, live, ignored_paths))
        return responses

    def record(self, request, kind, found):
        self.report.add(self.section, request, kind, found)

    def create_namespace(self):
        self.send("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace}})
        account = f"/api/v1/namespaces/{self.namespace}/serviceaccounts/default"
        if not wait_until(lambda: all(response.code == 200 for response in self.send("GET", account))):
            raise SystemExit(f"{account} did not appear within {CONTROLLER_TIMEOUT} s: both servers must run their controllers")

    def delete_namespace(self):
        self.send("DELETE", f"/api/v1/namespaces/{self.namespace}")

    def create_dependencies(self, manifest):
        """Creates what admission requires of a pod: its service account, priority class and runtime class."""
        spec = pod_spec(manifest)
        priority_class = spec.get("priorityClassName")
        for collection, name, more in (
            (f"/api/v1/namespaces/{self.namespace}/serviceaccounts", spec.get("serviceAccountName") or spec.get("serviceAccount"), {}),
            ("/apis/scheduling.k8s.io/v1/priorityclasses", None if str(priority_class).startswith("system-") else priority_class,
             {"value": 1000}),
            ("/apis/node.k8s.io/v1/runtimeclasses", spec.get("runtimeClassName"), {"handler": "x"}),
        ):
            if isinstance(name, str) and (collection, name) not in self.dependencies:
                self.dependencies.add((collection, name))
                self.send("POST", collection, {"metadata": {"name": name}, **more})


def encode(body):
    return body if body is None or isinstance(body, str | bytes) else json.dumps(body)
