"""A cluster of tests/hosts, seen from a laptop on its network."""

import http.client
import json
import os
import socket
from contextlib import contextmanager

from harness import assert_equal
from hosts import DEADLINE, Hosts, Unavailable, attempt, background, eventually, run
from images import INDEX, MANIFEST

DOMAIN = "cluster.coracle.local"
NETWORK = "10.81.0"


def coracle_binary():
    return os.environ["CORACLE_BIN"]


def is_listening(host, port):
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


def address_of(server):
    return f"{NETWORK}.{server.removeprefix('s')}"


def skopeo_push(image, destination, *flags):
    """Returns the command. `destination` is HOST:PORT/REPOSITORY:TAG."""
    return ["skopeo", "copy", "--quiet", "--all", *(flags or ["--dest-tls-verify=false"]), image.source, f"docker://{destination}"]


@contextmanager
def hosts(folder, servers, agents, *flags, site=""):
    """Yields a Cluster. From then on, this process is in the network namespace of the hosts' bridge."""
    cluster = Cluster(folder, [f"s{number + 1}" for number in range(servers)], site)
    with cluster.running(servers, agents, *flags):
        cluster.enter_network("bridge")
        cluster.read_credentials()
        yield cluster


class Cluster(Hosts):
    def __init__(self, folder, servers, site):
        super().__init__(folder, SITE=site)
        self.servers = servers
        self.tls = None

    def kubeconfig(self, server="s1"):
        return self.folder / f"{server}.kubeconfig"

    def read_credentials(self):
        text = (self.folder / "kubeconfig").read_text()
        for server in self.servers:
            self.kubeconfig(server).touch(0o600)
            self.kubeconfig(server).write_text(text.replace(address_of("s1"), address_of(server)))
        self.tls = self.administrator()

    def request(self, server, method, path, body=None):
        """Returns the status and the body. It raises Unavailable if the server is down, overloaded or without a leader."""
        connection = http.client.HTTPSConnection(address_of(server), 6443, context=self.tls, timeout=60)
        accepted = f"{MANIFEST}, {INDEX}" if "/manifests/" in path else "*/*"
        try:
            connection.request(method, path, body and json.dumps(body), {"Accept": accepted, "Content-Type": "application/json"})
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Unavailable(f"{server}: {method} {path}: {error!r}") from error
        finally:
            connection.close()
        if response.status >= 500 or response.status == 429:
            raise Unavailable(f"{server}: {method} {path}: {response.status} {content[:300]}")
        return response.status, content

    def request_any(self, method, path, body=None):
        """Returns the response of the first server that is available."""

        def first_response():
            for server in self.servers[:-1]:
                try:
                    return self.request(server, method, path, body)
                except Unavailable:
                    continue
            return self.request(self.servers[-1], method, path, body)

        return eventually(f"a server responds to {method} {path}", first_response)

    def get(self, path):
        """Returns the object, or None if it does not exist."""
        status, content = self.request_any("GET", path)
        assert status in (200, 404), f"GET {path}: {status} {content}"
        return json.loads(content) if status == 200 else None

    def create(self, path, body):
        status, content = self.request_any("POST", path, body)
        # A request whose response was lost may have created it.
        assert status in (201, 409), f"POST {path}: {status} {content}"

    def create_namespace(self, name):
        self.create("/api/v1/namespaces", {"metadata": {"name": name}})
        self.await_namespace(name)

    def await_namespace(self, name):
        eventually(f"{name} has its ServiceAccount", lambda: self.get(f"/api/v1/namespaces/{name}/serviceaccounts/default"))

    def await_node(self, name):
        def is_ready():
            conditions = (self.get(f"/api/v1/nodes/{name}") or {}).get("status", {}).get("conditions", [])
            return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)

        eventually(f"{name} is Ready", is_ready)

    def start_pod(self, namespace, name, image, node, **container):
        spec = {"nodeName": node, "restartPolicy": "OnFailure", "containers": [{"name": "main", "image": image} | container]}
        self.create(f"/api/v1/namespaces/{namespace}/pods", {"metadata": {"name": name}, "spec": spec})

    def await_pod(self, namespace, name, phase, seconds=DEADLINE):
        def pod_in_phase():
            pod = self.get(f"/api/v1/namespaces/{namespace}/pods/{name}")
            assert pod, f"the pod {name} does not exist"
            if pod["status"]["phase"] != phase:
                raise Unavailable([container["state"] for container in pod["status"].get("containerStatuses", [])])
            return pod

        return eventually(f"the pod {name} is {phase}", pod_in_phase, seconds)

    def pod_output(self, namespace, name):
        """Returns the log of a pod once it has succeeded."""
        self.await_pod(namespace, name, "Succeeded")

        def read_log():
            status, content = self.request_any("GET", f"/api/v1/namespaces/{namespace}/pods/{name}/log")
            # A node that has just restarted may not have listed its pods yet.
            if status != 200:
                raise Unavailable(f"{status} {content}")
            return content.decode()

        return eventually(f"the log of {name} is readable", read_log).strip()

    def assert_runs(self, namespace, name, image, node, output):
        self.start_pod(namespace, name, image, node)
        assert_equal(self.pod_output(namespace, name), output, f"the output of {image} on {node}")

    def images_command(self, namespace, *arguments, server="s1"):
        """Returns a command line of `coracle images`."""
        return ["env", f"KUBECONFIG={self.kubeconfig(server)}", coracle_binary(), "images", *arguments, "--namespace", namespace]

    def push_command(self, namespace, image, name, server="s1"):
        return self.images_command(namespace, "push", image.archive(), "--name", name, server=server)

    def try_push(self, namespace, image, name, server="s1"):
        return attempt(*self.push_command(namespace, image, name, server))

    def push(self, namespace, image, name, server="s1"):
        """Returns the name in the cluster."""
        printed = run(*self.push_command(namespace, image, name, server))
        assert_equal(printed, f"{DOMAIN}/{namespace}/{name}", "the printed name")
        return printed

    @contextmanager
    def serve(self, namespace, *flags, server="s1", port=5000):
        """Yields the process of the registry on localhost."""
        log = self.folder / f"serve-{port}.log"
        command = self.images_command(namespace, "serve", "--port", port, *flags, server=server)
        with log.open("a") as output, background(command, output) as process:
            eventually("the registry listens", lambda: process.poll() is not None or is_listening("127.0.0.1", port))
            assert process.poll() is None, f"`coracle images serve` has ended: {log.read_text()}"
            yield process
