"""The applications in ../applications: their installation, and what must hold for them under either system."""

import base64
import http.client
import io
import json
import secrets
import socket
import ssl
import tarfile
from pathlib import Path

from k3s.client import Refusal

from .cluster import DATA, PROGRAMS, is_ready
from .commands import HERE, Failure, eventually, expect, run

FILES = HERE / "applications"
SHOP = "/api/v1/namespaces/shop"
JOBS = "/apis/batch/v1/namespaces/shop/jobs"
CERTIFICATES = "/apis/cert-manager.io/v1/namespaces/shop/certificates"
PAGE = "welcome"


def fetch(host, port, path, authority=None, timeout=10):
    connection = http.client.HTTPConnection("shop.test")
    connection.sock = socket.create_connection((host.address, port), timeout)
    if authority:
        connection.sock = ssl.create_default_context(cadata=authority).wrap_socket(connection.sock, server_hostname="shop.test")
    connection.request("GET", path)
    response = connection.getresponse()
    expect(response.status == 200, f"{host.name}:{port}{path}: status {response.status}")
    return response.read().decode().strip()


def expect_text(found, wanted):
    return expect(found == wanted, f"expected {wanted!r}, found {found!r}")


class Applications:
    def __init__(self, cluster, has_route=True):
        """The route needs Traefik and cert-manager, which take half of the time of a start."""
        self.cluster, self.api, self.has_route = cluster, cluster.api, has_route
        # The last host moves last, so the others use the database across both systems.
        self.database_host = cluster.hosts[-1]

    def apply(self, name):
        return self.cluster.kubectl("apply", "--validate=false", "--namespace", "shop", "--filename", FILES / name)

    def helm(self, *arguments):
        folder = self.cluster.folder
        return run("env", "-i", f"HOME={folder}/cache", PROGRAMS / "bin/helm", "--kubeconfig", folder / "kubeconfig", *arguments)

    def sql(self, statement):
        target = f"host={self.database_host.address} port=30432 user=postgres password=secret connect_timeout=3 tcp_user_timeout=3000"
        psql = max(Path("/usr/lib/postgresql").glob("*/bin/psql"))
        return run("timeout", "20", psql, target, "-XqtAc", statement, label=statement).split()

    def secret(self, name, key):
        return base64.b64decode(self.api.get(f"{SHOP}/secrets/{name}")["data"][key]).decode()

    def install(self):
        self.cluster.import_images("postgres")
        for host in self.cluster.hosts:
            host.write("/etc/systemd/system/firewall.service", (FILES / "firewall.service").read_text())
            host.run("systemctl", "enable", "--now", "firewall")
        self.api.patch(f"/api/v1/nodes/{self.database_host.name}", metadata={"labels": {"database": "here"}})
        for name in ("shop", "scratch", "cert-manager"):
            self.api.post("/api/v1/namespaces", {"metadata": {"name": name}})
        self.apply("shop.yaml")
        self._install_web()
        if self.has_route:
            self._install_route()
        eventually("PostgreSQL runs", lambda: self.sql("SELECT 1"), 600)
        self.sql("CREATE TABLE orders AS SELECT md5(n::text) AS id FROM generate_series(1, 10000) n; CREATE TABLE runs (job text)")
        self.apply("jobs.yaml")
        template = self.api.get("/apis/batch/v1/namespaces/shop/cronjobs/report")["spec"]["jobTemplate"]
        self.api.post(JOBS, {"metadata": {"name": "once"}, "spec": template["spec"]})
        eventually("the Job finishes", lambda: "once" in self.finished_jobs())
        self.wait_until_serving()

    def _install_route(self):
        self.cluster.import_images("cert-manager")
        self.helm("install", "cert-manager", FILES / "cert-manager", "--namespace", "cert-manager")
        eventually("cert-manager's webhook responds", self._webhook_is_injected, 600)
        self.apply("route.yaml")

    def _webhook_is_injected(self):
        """cert-manager's injector can miss a CA that appears while it starts, and then retries only after a change."""
        for kind in ("mutating", "validating"):
            path = f"/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations/cert-manager-webhook"
            if not self.api.get(path)["webhooks"][0]["clientConfig"].get("caBundle"):
                self.api.patch(path, metadata={"annotations": {"attempt": secrets.token_hex(3)}})
        return self.webhook_refuses()

    def _install_web(self):
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w:gz") as tar:
            tar.add(FILES / "web", "web")
        spec = {"targetNamespace": "shop", "chartContent": base64.b64encode(archive.getvalue()).decode(), "valuesContent": f"page: {PAGE}"}
        chart = {"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": {"name": "web", "namespace": "kube-system"}}
        self.cluster.first.write(f"{DATA}/server/manifests/web.yaml", json.dumps({**chart, "spec": spec}))

    def finished_jobs(self):
        return {job["metadata"]["name"] for job in self.api.items(JOBS) if "completionTime" in job["status"]}

    def volume(self):
        (folder,) = self.database_host.path(f"{DATA}/storage").glob("pvc-*_shop_data-db-0")
        return folder

    def database_starts(self):
        """One word for each: clean, unclean, or overlap if another server was using the volume."""
        return (self.volume() / "starts").read_text().split()

    def _certificate(self, name, **fields):
        spec = {"secretName": name, "privateKey": {"algorithm": "ECDSA"}, "issuerRef": {"name": "own"}, **fields}
        return {"apiVersion": "cert-manager.io/v1", "kind": "Certificate", "metadata": {"name": name}, "spec": spec}

    def webhook_refuses(self):
        try:
            self.api.post(f"{CERTIFICATES}?dryRun=All", self._certificate("nameless"))
        except Refusal as refusal:
            return expect("at least one of commonName" in str(refusal), refusal)
        raise Failure("a Certificate without names was accepted")

    def issue_certificate(self):
        name = f"new-{secrets.token_hex(3)}"
        self.api.post(CERTIFICATES, self._certificate(name, commonName="new.test"))
        eventually("cert-manager issues a certificate", lambda: is_ready(self.api.get(f"{CERTIFICATES}/{name}")))

    def pin_cron_job(self):
        """On a disk that is nearly full, only the database's host keeps its image, and there is no registry."""
        template = {"spec": {"nodeSelector": {"database": "here"}}}
        self.api.patch("/apis/batch/v1/namespaces/shop/cronjobs/report", spec={"jobTemplate": {"spec": {"template": template}}})

    def wait_for_cron_job(self):
        earlier = set(self.sql("SELECT job FROM runs"))
        eventually("the CronJob runs", lambda: self.finished_jobs() - earlier)

    def pods_are_ready(self):
        pods = [pod for pod in self.api.items("/api/v1/pods") if "job-name" not in pod["metadata"].get("labels", {})]
        waiting = [pod["metadata"]["name"] for pod in pods if not is_ready(pod)]
        return expect(not waiting, f"not ready: {waiting}")

    def reaches_all_probes(self, host):
        """From the pod on `host` to the address of each other."""
        hosts = {each.name: each for each in self.cluster.hosts}
        pods = self.api.items(f"{SHOP}/pods?labelSelector=app=probe")
        for pod in pods:
            wanted = fetch(hosts[pod["spec"]["nodeName"]], 8081, "/start")
            expect_text(fetch(host, 8081, f"/cgi-bin/get?http://{pod['status'].get('podIP', '127.0.0.1')}:8081/start"), wanted)
        return len(pods) == len(hosts)

    def wait_until_serving(self, waiting=()):
        """`waiting` names the agents that still run k3s. They lack ServiceLB's pods, and forward only the ports of routes."""
        eventually("PostgreSQL responds on its node port", lambda: self.sql("SELECT 1"), 600)
        everywhere = {"a Service by its name": (8081, "/cgi-bin/get?http://web:8080/")}
        moved = {"the LoadBalancer Service": (8080, "/")}
        if self.has_route:
            authority = eventually("the route has its certificate", lambda: self.secret("shop-tls", "tls.crt"))
            everywhere["the IngressRoute"] = (443, "/store/", authority)
            eventually("cert-manager's webhook responds", self.webhook_refuses)
        for host in self.cluster.hosts:
            eventually(f"the pod on {host.name} reaches the others", lambda host=host: self.reaches_all_probes(host))
            for name, way in (everywhere if host.name in waiting else everywhere | moved).items():
                eventually(f"{name} responds on {host.name}", lambda host=host, way=way: expect_text(fetch(host, *way), PAGE))
        eventually("all pods are ready", self.pods_are_ready)
