"""One server with its node and ingress proxy, in a network namespace that reaches nothing else, and a bystander's site on it."""
import contextlib
import http.client
import json
import os
import select
from pathlib import Path

import meter
from hosts import DEADLINE, TESTS, Hosts, run
from meter import Fault, wait_for

NETWORK = "10.81.0"
DISCOVERY = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"


class Refusal(Fault):
    def __init__(self, code, text):
        super().__init__(f"{code}: {text[:500]}")
        self.code = code


class Cluster(Hosts):
    def __init__(self, folder):
        super().__init__(folder, NETWORK=NETWORK)
        self.processes, self.kinds = {}, {}
        self.definitions = run(TESTS / "gateway-conformance/definitions")
        key = self.folder / "site.key"
        certificate = run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes",
                          "-keyout", key, "-subj", "/CN=site", "-addext", "subjectAltName=DNS:*.test")
        self.words = {"CERTIFICATE": f"{certificate}\n", "PRIVATE_KEY": key.read_text()}

    def start(self):
        """Moves the calling thread into the server's network namespace."""
        self.hosts("up", "1", "0")
        self.processes = {"server": self.server_pid()}
        self.enter_network("s1")
        self.api = http.client.HTTPSConnection(f"{NETWORK}.1", 6443, context=self.administrator(), timeout=DEADLINE)
        self.kinds = {}
        self.kubectl("create", "--validate=false", "-f", "-", input=self.definitions)
        self.kubectl("create", "--validate=false", "-f", Path(__file__).with_name("bystander.yaml"))
        wait_for("the Gateway API", lambda: self.discover() >= self.definitions.count("CustomResourceDefinition"))
        self.serve_bystander("start")
        self.processes["proxy"] = wait_for("the proxy's process", find_proxy)
        meter.settle(self.processes)

    def server_pid(self):
        with contextlib.suppress(FileNotFoundError, ValueError):
            return self.pid("s1")

    def begin_restart(self):
        """Returns as soon as the new server has a process, so that its start can be measured."""
        old = self.processes["server"]
        self.hosts("stop", "s1")
        self.hosts("start", "s1")
        wait_for("the new server", lambda: self.server_pid() not in (None, old))
        self.processes = {"server": self.server_pid()}

    def finish_restart(self, name):
        def is_ready():
            meter.usage(self.processes["server"])  # It raises an error if the server has ended.
            self.api.close()
            with contextlib.suppress(OSError, Refusal):
                return self.call("GET", "/readyz", decode=str)

        wait_for("the restarted server", is_ready)
        self.serve_bystander(name)
        self.processes = self.processes | {"proxy": wait_for("the proxy's process", find_proxy)}
        meter.settle(self.processes)

    def scrape(self):
        for path in "/metrics", "/coracle/v1/status":
            if not self.call("GET", path, decode=str):
                raise Fault(f"{path} is not served")

    def stop(self):
        # A server that is busy with a fault would take minutes to stop.
        meter.kill(self.processes)
        self.processes = {}
        self.hosts("down")

    def discover(self):
        """Reads the kinds that can be created. Returns how many belong to the Gateway API."""
        for root in "/api", "/apis":
            for group in self.call("GET", root, headers={"Accept": DISCOVERY})["items"]:
                for version in group["versions"]:
                    api_version = f"{group['metadata'].get('name', '')}/{version['version']}".lstrip("/")
                    for found in version.get("resources", []):
                        if "create" in found["verbs"]:
                            self.kinds.setdefault(found["responseKind"]["kind"], found | {"root": root, "apiVersion": api_version})
        return sum(found["apiVersion"].startswith("gateway.") for found in self.kinds.values())

    def learn(self, kind, api_version):
        """Adds a namespaced custom kind. Returns whether it is served yet."""
        self.kinds[kind] = {"root": "/apis", "apiVersion": api_version, "resource": f"{kind.lower()}s", "scope": "Namespaced"}
        return self.call("GET", self.path(kind, "default")) is not None

    def is_namespaced(self, kind):
        return self.kinds[kind]["scope"] == "Namespaced"

    def path(self, kind, namespace):
        found, scope = self.kinds[kind], f"/namespaces/{namespace}" if self.is_namespaced(kind) else ""
        return f"{found['root']}/{found['apiVersion']}{scope}/{found['resource']}"

    def call(self, method, path, body=None, headers=None, decode=json.loads):
        """The decoded response; None if an object that is not being created is absent."""
        headers = {"Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json", **(headers or {})}
        # Readable between requests means that the server has closed it as idle.
        if self.api.sock and select.select([self.api.sock], [], [], 0)[0]:
            self.api.close()
        self.api.request(method, path, body and json.dumps(body, separators=(",", ":")), headers)
        response = self.api.getresponse()
        text = response.read().decode()
        if response.status == 404 and method != "POST":
            return None
        if response.status >= 300:
            raise Refusal(response.status, text)
        return decode(text)

    def visit(self, host, path="/", headers=None):
        """The status of a request through the proxy; 0 without a response."""
        with contextlib.closing(http.client.HTTPConnection(f"{NETWORK}.1", 80, timeout=DEADLINE)) as connection:
            try:
                connection.request("GET", path, headers={"Host": host, **(headers or {})})
                return connection.getresponse().status
            except (OSError, http.client.HTTPException):
                return 0

    def serve_bystander(self, name):
        """Moves the bystander's site to a new host name. Once that is served, the proxy has compiled all earlier routes."""
        path, host = f"{self.path('Ingress', 'default')}/bystander", f"{name}.bystander.test"
        patch = [{"op": "replace", "path": "/spec/rules/0/host", "value": host}]
        self.call("PATCH", path, patch, {"Content-Type": "application/json-patch+json"})
        wait_for("a new route of another namespace", lambda: self.call("GET", path) and self.visit(host) == 200)


def find_proxy():
    own = os.readlink("/proc/thread-self/ns/net")
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (folder / "cmdline").read_bytes().startswith(b"coracle-ingress") and os.readlink(folder / "ns/net") == own:
                return int(folder.name)
