"""One case in a new namespace: its objects are created, visited, changed, scraped and deleted, each stage within an allowance."""
import contextlib
import itertools
import json
import random

from cluster import Refusal
from hosts import eventually
from meter import POLL_INTERVAL, Fault, Meter, settle, usage, wait_for
from scene import PATTERNS, kind_of

# The 16 MiB of unscheduled pods that a workload may have take up to 150 MiB; a product without a limit takes 250 MiB or more.
MIB = 170
# In multiples of the reference: for the control loops, for each added object, and for a request to the proxy.
LOOPS_CPU, COPY_CPU, REQUEST_CPU = 50, 0.4, 4
# Seconds. The server is idle while a container starts, and a scaled pod may never run.
START_TIMEOUT = 2
# Sizes that are tried in turn when the API refuses a larger one; most limits are among them.
LADDER = 1000, 500, 256, 100, 64, 32, 16, 8, 4, 2
NOISE = "".join(random.Random(0).choices("0001", k=8000))
CUSTOM_KIND = "Widget"
NUMBERS = itertools.count()


def reference(cluster):
    """The server's CPU time for a fixed amount of ordinary work, which makes allowances independent of machine and build."""
    body = {"metadata": {"name": "reference"}, "data": {f"k{number}": "x" * 40 for number in range(5000)}}
    before, count = usage(cluster.processes["server"])[1], 0
    while (spent := usage(cluster.processes["server"])[1] - before) < 0.5:
        cluster.call("POST", f"{cluster.path('ConfigMap', 'default')}?dryRun=All", body)
        count += 1
    return 10 * spent / count


class Trial:
    def __init__(self, cluster, scene, unit):
        self.cluster, self.scene, self.unit = cluster, scene, unit
        self.namespace = f"t{next(NUMBERS)}"
        self.words = {"OWN": self.namespace} | cluster.words
        self.paths, self.meters = {}, []

    def stage(self, name, cpu):
        self.meters.append(Meter(name, self.cluster.processes, MIB, cpu * self.unit))
        return self.meters[-1]

    def run(self, case, restarts):
        """Returns the largest costs of a stage, in MiB and seconds."""
        cluster = self.cluster
        cpu = LOOPS_CPU + COPY_CPU * self.scene.added_objects(case)
        namespace = cluster.call("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace}})
        self.words["NAMESPACE_UID"] = namespace["metadata"]["uid"]
        wait_for("the service account", lambda: cluster.call("GET", f"{cluster.path('ServiceAccount', self.namespace)}/default"))
        with self.stage("creation", cpu):
            for key in self.scene.objects:
                self.create(key, {dimension: size for dimension, size in case.items() if dimension.owner == key}, is_scaled=bool(case))
            if case:
                self.wait_for_container()
                self.settle("created")
            else:
                wait_for(f"the effect {self.scene.effect}", self.has_effect)
        if case:
            self.use(cpu)
            if restarts:
                cluster.begin_restart()
                with self.stage("a restart", cpu + LOOPS_CPU):
                    cluster.finish_restart(f"{self.namespace}-restarted")
            with self.stage("a scrape", cpu):
                cluster.scrape()
        with self.stage("deletion", cpu):
            self.delete(case)
            if case:
                wait_for("the namespace to go", lambda: not cluster.call("GET", f"/api/v1/namespaces/{self.namespace}"))
                settle(cluster.processes)
        return tuple(map(max, zip(*(cost for meter in self.meters for cost in meter.costs.values()), strict=True)))

    def settle(self, step):
        if "proxy" in self.scene.effect:
            self.cluster.serve_bystander(f"{self.namespace}-{step}")
        settle(self.cluster.processes)

    def wait_for_container(self):
        if self.scene.objects.get("Pod", {}).get("spec", {}).get("nodeName") == "s1":
            with contextlib.suppress(TimeoutError):
                eventually("the container", self.has_effect, START_TIMEOUT, 2 * POLL_INTERVAL)

    def has_effect(self):
        (kind, expected), = self.scene.effect.items()
        if kind == "proxy":
            return self.cluster.visit(f"h0.{self.namespace}.test", "/0") == expected
        items = self.cluster.call("GET", self.cluster.path(kind, self.namespace))["items"]
        return expected.replace("OWN", self.namespace) in json.dumps(items).replace('"', "")

    def create(self, key, case, is_scaled):
        """Creates the copies of an object at the largest sizes that the API accepts."""
        if kind_of(key) == CUSTOM_KIND:
            if not self.paths["CustomResourceDefinition"]:
                return
            wait_for("the definition", lambda: self.cluster.learn(CUSTOM_KIND, f"{self.namespace}.test/v1"))
        case = {dimension: self.fit(key, dimension, size) for dimension, size in case.items()}
        paths = self.paths[key] = []
        for divisor in 1, 2, 8:
            try:
                for body in self.scene.render(key, {dimension: size // divisor for dimension, size in case.items()}, self.words):
                    paths.append(self.post(key, body))
                    if "status" in body:
                        self.cluster.call("PATCH", f"{paths[-1]}/status", {"status": body["status"]})
                return
            except Refusal as refusal:
                # Refusing a product is a correct way to bound it.
                if not is_scaled or refusal.code > 500:
                    raise
                if paths or not case:
                    return

    def fit(self, key, dimension, size):
        if not dimension.path:
            return size
        for smaller in (step for step in LADDER if step <= size):
            try:
                with self.stage(f"a dry run of the {key}", LOOPS_CPU / 2):
                    self.post(key, self.scene.render(key, {dimension: smaller}, self.words)[0], "&dryRun=All")
                return smaller
            except Refusal as refusal:
                if smaller == LADDER[-1] and refusal.code in (400, 422) and dimension.variant not in PATTERNS:
                    raise Fault(f"the scene is not valid when {dimension} grows: {refusal}") from None
        return 0

    def post(self, key, body, query=""):
        cluster, kind = self.cluster, kind_of(key)
        is_namespaced, path = cluster.is_namespaced(kind), cluster.path(kind, self.namespace)
        name = body["metadata"].setdefault("name", "a0" if is_namespaced else self.namespace)
        body = {"apiVersion": cluster.kinds[kind]["apiVersion"], "kind": kind, **body}
        headers = {"Impersonate-User": "tenant"} if is_namespaced else {}
        created = cluster.call("POST", f"{path}?fieldValidation=Strict{query}", body, headers)
        if not query:
            self.words.setdefault("FIRST_UID", created["metadata"].get("uid", ""))
        return f"{path}/{name}"

    def use(self, cpu):
        if "proxy" in self.scene.effect:
            for path in "/0", f"/{NOISE}", f"/0/{NOISE}", f"/%2f;/{NOISE}":
                with self.stage("a request", REQUEST_CPU):
                    self.cluster.visit(f"h0.{self.namespace}.test", path, {"X-0": NOISE, "Origin": "https://other.test"})
        with self.stage("a change", cpu):
            for paths in filter(None, self.paths.values()):
                # An object may be at its size limit.
                with contextlib.suppress(Refusal):
                    self.cluster.call("PATCH", paths[0], {"metadata": {"labels": {"changed": "yes"}}})
            self.settle("changed")

    def delete(self, case):
        for key in (dimension.owner for dimension in case if dimension.variant == "finalizers"):
            for path in self.paths.get(key, []):
                self.cluster.call("PATCH", path, {"metadata": {"finalizers": None}})
        self.cluster.call("DELETE", f"/api/v1/namespaces/{self.namespace}")
        for key, paths in reversed(self.paths.items()):
            if not self.cluster.is_namespaced(kind_of(key)):
                for path in paths:
                    self.cluster.call("DELETE", path)
