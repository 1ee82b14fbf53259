"""The cluster, the references and the mock servers. All but the cluster run in the network namespace of its bridge."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import ingress_nginx
import objects
from api import Api, path_of
from client import observe
from hosts import Hosts, background, eventually, run
from mocks import Mocks
from model import BACKEND, CLIENT, NAMESPACE, NETWORK, PROXIES, SERVERS, STRANGER, Case, Object, get
from proxies import nginx

# What k3s's chart passes, except for the published Service: only Coracle writes statuses here.
K3S_FLAGS = [
    f"--entryPoints.web.address={PROXIES['traefik']}:80", f"--entryPoints.websecure.address={PROXIES['traefik']}:443",
    "--entryPoints.websecure.http.tls=true", "--providers.kubernetescrd.allowEmptyServices=true",
    "--providers.kubernetesingress.allowEmptyServices=true", "--api.dashboard=true",
]
TEST_FLAGS = ["--global.checkNewVersion=false", "--global.sendAnonymousUsage=false", "--providers.providersThrottleDuration=50ms"]


class Bench:
    def __init__(self, directory: Path, stack: ExitStack, verbose: bool) -> None:
        self.directory, self.verbose, self.markers = directory, verbose, 0
        (directory / "cluster").mkdir(mode=0o700)
        cluster = stack.enter_context(Hosts(directory / "cluster", NETWORK=NETWORK).running(1, 0))
        cluster.enter_network("bridge")
        for address in [PROXIES["traefik"], PROXIES["nginx"], CLIENT, STRANGER]:
            run("ip", "address", "add", f"{address}/24", "dev", "br0")
        objects.issue_certificates(directory)
        self.kubeconfig = cluster.folder / "kubeconfig"
        self.api, self.mocks = Api(cluster.administrator()), Mocks(directory)
        self.shared = list(objects.shared(directory))
        self.api.require([*namespaces_of(self.shared), *self.shared])

    @contextmanager
    def serving(self, cases: list[Case]) -> Iterator[dict[str, str]]:
        """Has Coracle and the reference serve cases of one group. Yields the errors of refused objects by their paths."""
        items = {path_of(item): item for case in cases for item in case.manifests()}
        self.api.apply(namespaces_of(list(items.values())))
        refused = self.api.apply(sorted(items.values(), key=lambda item: item["kind"].startswith("Ingress")))
        accepted = {path: item for path, item in items.items() if path not in refused}
        reference = cases[0].reference
        # Kinds have separate watches, so the first marker may overtake an object of another kind.
        for _ in range(2):
            markers = self.mark(reference)
            self.await_markers("coracle", markers)
        if reference == "nginx":
            targets = {request.target for case in cases for request in case.requests}
            text = ingress_nginx.configuration(self.directory, [*self.shared, *accepted.values(), *markers.values()], targets)
            command = nginx(self.directory, "nginx", text + ("" if self.verbose else "error_log stderr emerg;"))
        else:
            command = self.traefik(cases[0].traefik_flags)
        with background(command):
            self.await_markers(reference, markers)
            yield refused
        self.api.delete(reversed(accepted))

    def mark(self, reference: str) -> dict[str, Object]:
        """Moves a route of each of the reference's providers to a new host. A proxy that serves it has read the earlier objects."""
        self.markers += 1
        first, second = (f"{kind}{self.markers}.marker.test" for kind in ["ingress", "route"])
        markers = {first: objects.ingress(reference, "", "Prefix / marker", "marker", first)}
        if reference == "traefik":
            markers[second] = objects.route(objects.rule(f"Host(`{second}`)", "marker", priority=1_000_000), name="marker")
        self.api.require(markers.values())
        return markers

    def await_markers(self, proxy: str, markers: dict[str, Object]) -> None:
        def is_served(host: str) -> bool:
            seen = (observe(self.mocks, proxy, get(host=host, tls=tls), "CASE") for tls in [False, True])
            return any(each.get("backend.server") == "marker" for each in seen)

        eventually(f"{proxy} serves {' and '.join(markers)}", lambda: all(map(is_served, markers)))

    def traefik(self, flags: list[str]) -> list[str]:
        """Runs with a hosts file of its own, in place of the cluster's DNS."""
        hosts = self.directory / "hosts"
        names = [f"{name}.{NAMESPACE}{suffix}" for name in SERVERS for suffix in ["", ".svc", ".svc.cluster.local"]]
        hosts.write_text("".join(f"{BACKEND} {name}\n" for name in names))
        return ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(hosts),
                "env", "-i", f"PATH={os.environ['PATH']}", f"KUBECONFIG={self.kubeconfig}", "traefik", *K3S_FLAGS, *TEST_FLAGS, *flags,
                *(f"--entryPoints.{name}.transport.lifeCycle.graceTimeOut=10ms" for name in ["web", "websecure"]),
                f"--log.level={'ERROR' if self.verbose else 'FATAL'}", "--log.noColor=true"]


def namespaces_of(items: list[Object]) -> list[Object]:
    return [objects.resource("Namespace", name) for name in {item["metadata"]["namespace"] for item in items}]
