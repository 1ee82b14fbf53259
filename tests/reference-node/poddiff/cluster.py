"""kubectl and a watch of the pods in one namespace."""
import collections
import contextlib
import http.client
import json
import os
import select
import signal
import socket
import subprocess
import tempfile
import threading
import time

from .status import states

STATE_TIMEOUT = 60
COMMAND_TIMEOUT = 60
POLL_INTERVAL = 0.2


class Cluster:
    """A namespace of one cluster, with every version of every pod in it."""

    def __init__(self, kubectl, importer, namespace):
        self.prefix, self.importer, self.namespace = [*kubectl, "--namespace", namespace], importer, namespace
        self.versions = collections.defaultdict(list)
        self.resources = contextlib.ExitStack()
        self.watch = self.socket = None

    def kubectl(self, *args, stdin="", check=True):
        result = subprocess.run([*self.prefix, *args], input=stdin, capture_output=True, text=True,
                                errors="backslashreplace", timeout=COMMAND_TIMEOUT)
        if check and result.returncode:
            raise RuntimeError(result.stderr.strip())
        return result

    def start_kubectl(self, *args):
        """Runs until `tear_down`."""
        process = subprocess.Popen([*self.prefix, *args], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True)
        self.resources.callback(lambda: process.poll() is None and os.killpg(process.pid, signal.SIGTERM))
        return process

    def request(self, method, path, body=None, check=True):
        """The text of the response, or None for an error. A kubectl for each request would cost more CPU than both clusters."""
        with contextlib.closing(http.client.HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(COMMAND_TIMEOUT)
            connection.sock.connect(self.socket)
            headers = {"Content-Type": "application/json"}
            connection.request(method, f"/api/v1/namespaces/{self.namespace}/{path}", body and json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode(errors="backslashreplace")
        if check and response.status >= 300 and (method, response.status) != ("DELETE", 404):
            raise RuntimeError(text)
        return text if response.status < 300 else None

    def logs(self, pod, container):
        """The result of `kubectl logs`."""
        text = self.request("GET", f"pods/{pod}/log?container={container}", check=False)
        return self.kubectl("logs", pod, "-c", container, check=False) if text is None else subprocess.CompletedProcess([], 0, text, "")

    def create(self, *objects):
        self.kubectl("create", "--validate=false", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def set_up(self, archive, objects):
        subprocess.run([*self.importer, archive], check=True, stdout=subprocess.DEVNULL)
        self.kubectl("create", "namespace", self.namespace)
        self.kubectl("wait", "--for=create", "serviceaccount/default", f"--timeout={COMMAND_TIMEOUT}s")
        self.create(*objects)
        self.socket = os.path.join(self.resources.enter_context(tempfile.TemporaryDirectory(prefix="compare-")), "api")
        self.watch = self.start_kubectl("get", "--raw", f"/api/v1/namespaces/{self.namespace}/pods?watch=1&timeoutSeconds=86400")
        banner = self.start_kubectl("proxy", "--unix-socket", self.socket).stdout
        if not select.select([banner], [], [], COMMAND_TIMEOUT)[0] or not banner.readline():
            raise RuntimeError("kubectl proxy did not start")
        threading.Thread(target=self.record_versions, daemon=True).start()

    def tear_down(self):
        self.resources.close()
        self.kubectl("delete", "namespace", self.namespace, "--wait=false", check=False)

    def record_versions(self):
        for line in self.watch.stdout:
            event = json.loads(line)
            self.versions[event["object"]["metadata"]["name"]].append({**event["object"], "deleted": event["type"] == "DELETED"})

    def wait_for(self, name, *wanted):
        """The first version of the pod that is in one of the states, or None after the timeout."""
        deadline = time.monotonic() + STATE_TIMEOUT
        while time.monotonic() < deadline:
            for pod in self.versions[name]:
                if states(pod).intersection(wanted):
                    return pod
            time.sleep(POLL_INTERVAL)
        return None
