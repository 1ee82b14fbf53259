"""What a migration in either direction must leave as it is."""

import collections
import hashlib
import json

from .applications import SHOP
from .commands import expect

NAMESPACES = ("shop", "cert-manager")
NAMESPACED = {
    "api/v1": "pods services secrets serviceaccounts persistentvolumeclaims",
    "apis/apps/v1": "deployments replicasets statefulsets daemonsets controllerrevisions",
    "apis/batch/v1": "jobs cronjobs",
    "apis/rbac.authorization.k8s.io/v1": "rolebindings",
    "apis/cert-manager.io/v1": "issuers certificates certificaterequests",
    "apis/traefik.io/v1alpha1": "ingressroutes middlewares",
}
COLLECTIONS = [
    *(f"/{api}/namespaces/{space}/{name}" for api, names in NAMESPACED.items() for name in names.split() for space in NAMESPACES),
    "/api/v1/namespaces",
    "/api/v1/nodes",
    "/api/v1/persistentvolumes",
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions?labelSelector=app=cert-manager",
    "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
    "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations",
    "/apis/helm.cattle.io/v1/helmcharts?fieldSelector=metadata.name=web",
]
NODE_LABELS = ("/instance-type", "/hostname", "/arch", "/os", "/control-plane", "/etcd")
USERS = ("helm", "kubectl-client-side-apply", "test")


def is_transient(item):
    """The CronJob's Jobs and pods, and the certificates and volumes that checks request."""
    claim = item.get("spec", {}).get("claimRef", {})
    return item["metadata"]["name"].startswith(("report-", "new-")) or claim.get("namespace") == "scratch"


def lasting_fields(item):
    metadata, spec = item["metadata"], item.get("spec", {})
    return {
        **{field: metadata.get(field) for field in ("uid", "creationTimestamp", "deletionTimestamp", "ownerReferences")},
        **{f"spec.{field}": value for field, value in spec.items() if field != "taints"},
        **{f"label {key}": value for key, value in metadata.get("labels", {}).items() if key.endswith(NODE_LABELS)},
        "content": hashlib.sha256(json.dumps([item.get("data"), item.get("webhooks")], sort_keys=True).encode()).hexdigest(),
        "managedFields": {entry["manager"]: entry["fieldsV1"] for entry in metadata.get("managedFields", []) if entry["manager"] in USERS},
    }


def firewall(host):
    """What ../applications/firewall.service has set up."""
    return host.run("sh", "-ec", "iptables-save | grep -i '^-A.*owner' | sort; nft list table inet owner; ls -d /sys/class/net/owner0")


class Baseline:
    def __init__(self, applications):
        self.applications, self.cluster = applications, applications.cluster
        self.objects, self.rows = self._objects(), set(applications.sql("SELECT id FROM orders"))
        self.firewalls = [firewall(host) for host in self.cluster.hosts]
        finished = applications.finished_jobs()
        self.runs = {job: count for job, count in self._runs().items() if job in finished}
        bound = self.cluster.api.post(f"{SHOP}/serviceaccounts/reader/token", {"spec": {"expirationSeconds": 86400}})
        self.tokens = [bound["status"]["token"], applications.secret("reader", "token")]

    def _objects(self):
        paths = [path for path in COLLECTIONS if self.applications.has_route or not ("cert-manager" in path or "traefik" in path)]
        items = ((path.split("?")[0], item["metadata"]["name"], item) for path in paths for item in self.cluster.api.items(path))
        return {f"{path}/{name}": lasting_fields(item) for path, name, item in items if not is_transient(item)}

    def _runs(self):
        return collections.Counter(self.applications.sql("SELECT job FROM runs"))

    def _differences(self):
        """A rollout or another installation of a chart shows as a new ReplicaSet, revision, pod or release Secret."""
        now = self._objects()
        yield from (f"{path} is {'new' if path in now else 'gone'}" for path in now.keys() ^ self.objects.keys())
        for path in now.keys() & self.objects.keys():
            for field in now[path].keys() | self.objects[path].keys():
                if now[path].get(field) != self.objects[path].get(field):
                    yield f"{path}: {field} was {self.objects[path].get(field)!s:.1500} and is {now[path].get(field)!s:.1500}"
        runs = self._runs()
        yield from (f"the finished Job {job} ran again" for job, count in self.runs.items() if runs[job] != count)
        if lost := self.rows - set(self.applications.sql("SELECT id FROM orders")):
            yield f"{len(lost)} rows are lost"
        if "overlap" in self.applications.database_starts():
            yield "two PostgreSQL servers had the volume at once"
        for host, rules in zip(self.cluster.hosts, self.firewalls, strict=True):
            if firewall(host) != rules:
                yield f"the owner's rules on {host.name} were\n{rules}and are\n{firewall(host)}"

    def verify(self):
        differences = sorted(self._differences())
        expect(not differences, "\n".join(differences))
        for token in self.tokens:
            self.cluster.client(token=token).get(f"{SHOP}/pods/db-0")
