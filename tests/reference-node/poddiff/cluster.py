"""kubectl and a watch of the pods in one namespace."""
import collections
import json
import os
import signal
import subprocess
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
        self.watch = None

    def kubectl(self, *args, stdin="", check=True):
        result = subprocess.run([*self.prefix, *args], input=stdin, capture_output=True, text=True,
                                errors="backslashreplace", timeout=COMMAND_TIMEOUT)
        if check and result.returncode:
            raise RuntimeError(result.stderr.strip())
        return result

    def create(self, *objects):
        self.kubectl("create", "--validate=false", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def set_up(self, archive, objects):
        subprocess.run([*self.importer, archive], check=True, stdout=subprocess.DEVNULL)
        self.kubectl("create", "namespace", self.namespace)
        self.kubectl("wait", "--for=create", "serviceaccount/default")
        self.create(*objects)
        self.watch = subprocess.Popen([*self.prefix, "get", "--raw", f"/api/v1/namespaces/{self.namespace}/pods?watch=1"],
                                      stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True)
        threading.Thread(target=self.record_versions, daemon=True).start()

    def tear_down(self):
        if self.watch and self.watch.poll() is None:
            os.killpg(self.watch.pid, signal.SIGTERM)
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
