"""The control plane with k3s's flags (pkg/daemons/control), and the start of k3s's own controllers (pkg/server)."""

import json
import os
import secrets
import subprocess

from . import addons, balancer, certificates, cloud, datastore, supervisor
from .client import Client, Refusal
from .processes import WITH_PARENT, daemon, every, retry
from .settings import CONFIG, CRED, DNS, DOMAIN, POD_RANGE, PROGRAMS, SERVER, SERVICE_RANGE, TLS, VERSION, image, write

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
# Longer than k3s's, because three servers share the machine's cores.
LEASE = "--leader-elect-lease-duration 40s --leader-elect-renew-deadline 30s --leader-elect-retry-period 5s"
SIGNERS = {"kube-apiserver-client": "client", "kubelet-client": "client", "kubelet-serving": "server", "legacy-unknown": "server"}


def client(agent):
    return Client("127.0.0.1:6443", TLS / "server-ca.crt", TLS / "client-supervisor", agent=agent)


def start(settings):
    for folder in (SERVER, TLS, CRED, SERVER / "db"):
        folder.mkdir(0o700, exist_ok=True)
    os.chdir(SERVER)
    if not (SERVER / "token").exists():
        if settings.server:
            certificates.store(SERVER, supervisor.request(settings, "server", {"name": settings.name, "address": settings.address}))
        else:
            certificates.create_shared(settings.token or secrets.token_hex(16))
        certificates.create_own(settings)
    admin = certificates.kubeconfig(6443, TLS / "server-ca.crt", TLS / "client-admin", embed=True)
    write(CONFIG.with_name("k3s.yaml"), admin, int(settings.write_kubeconfig_mode, 8))
    balancer.start(["127.0.0.1"])
    issuer = f"https://kubernetes.default.svc.{DOMAIN}"
    daemon(f"""kube-apiserver --version={VERSION} {datastore.start(settings)} --advertise-address {settings.address} --allow-privileged
        --anonymous-auth=false --authorization-mode Node,RBAC --enable-bootstrap-token-auth --enable-admission-plugins NodeRestriction
        --service-cluster-ip-range {SERVICE_RANGE} --enable-aggregator-routing --profiling=false --client-ca-file {TLS}/client-ca.crt
        --tls-cert-file {TLS}/serving-kube-apiserver.crt --tls-private-key-file {TLS}/serving-kube-apiserver.key
        --service-account-issuer {issuer} --api-audiences {issuer},k3s
        --service-account-key-file {TLS}/service.key --service-account-signing-key-file {TLS}/service.current.key
        --kubelet-certificate-authority {TLS}/server-ca.crt --kubelet-preferred-address-types InternalIP,ExternalIP,Hostname
        --kubelet-client-certificate {TLS}/client-kube-apiserver.crt --kubelet-client-key {TLS}/client-kube-apiserver.key
        --requestheader-client-ca-file {TLS}/request-header-ca.crt --requestheader-allowed-names system:auth-proxy
        --requestheader-username-headers X-Remote-User --requestheader-group-headers X-Remote-Group
        --requestheader-extra-headers-prefix X-Remote-Extra-
        --proxy-client-cert-file {TLS}/client-auth-proxy.crt --proxy-client-key-file {TLS}/client-auth-proxy.key""")
    api = client(f"k3s-supervisor@{settings.name}")
    retry(lambda: api.get("/readyz"))
    return api


def register_definitions(api):
    """k3s updates its definitions at every start, and exits if that is refused."""
    for definition in json.loads((PROGRAMS / "definitions.json").read_text()):
        path = f"{DEFINITIONS}/{definition['metadata']['name']}"
        if stored := api.find(path):
            definition["metadata"]["resourceVersion"] = stored["metadata"]["resourceVersion"]
        try:
            api.request(*(("PUT", path) if stored else ("POST", DEFINITIONS)), definition)
        except Refusal as refusal:
            if refusal.status != 409:
                raise


def start_controllers(settings, api):
    def component(name, user):
        config = CRED / f"{user}.kubeconfig"
        return f"""{name} --kubeconfig {config} --authentication-kubeconfig {config} --authorization-kubeconfig {config} --profiling=false
            --bind-address 127.0.0.1 --tls-cert-file {TLS}/{name}/{name}.crt --tls-private-key-file {TLS}/{name}/{name}.key
            --leader-elect={settings.has_etcd} {LEASE}"""

    register_definitions(api)
    signers = " ".join(
        f"--cluster-signing-{signer}-cert-file {TLS}/{ca}-ca.nochain.crt --cluster-signing-{signer}-key-file {TLS}/{ca}-ca.key"
        for signer, ca in SIGNERS.items()
    )
    daemon(f"""{component("kube-controller-manager", "controller")} --controllers *,tokencleaner --use-service-account-credentials {signers}
        --allocate-node-cidrs --cluster-cidr {POD_RANGE} --service-cluster-ip-range {SERVICE_RANGE} --root-ca-file {TLS}/server-ca.crt
        --service-account-private-key-file {TLS}/service.current.key""")
    daemon(component("kube-scheduler", "scheduler"))
    supervisor.serve(api)
    addons.stage(settings.disable)
    every(15, addons.Deployer(client(f"deploy@{settings.name}")).deploy_all)
    retry(lambda: cloud.label_server(api, settings))
    # k3s elects the server that runs the rest.
    if not settings.server:
        retry(lambda: publish_settings(api))
        every(4, lambda: cloud.reconcile(api, settings))
    if not settings.server and not settings.disable_helm_controller:
        helm = f"helm-controller --kubeconfig {CRED}/supervisor.kubeconfig --default-job-image {image('klipper-helm')}"
        # As a program of its own it holds a lease, whose loss would not end k3s.
        every(5, lambda: subprocess.run([*WITH_PARENT, *helm.split()], check=True))


def publish_settings(api):
    serving = {f"tls.{suffix}": (TLS / f"serving-kube-apiserver.{suffix}").read_text() for suffix in ("crt", "key")}
    for resource, name, fields in [
        ("configmaps", "cluster-dns", {"data": {"clusterDNS": DNS, "clusterDomain": DOMAIN}}),
        ("secrets", "k3s-serving", {"type": "kubernetes.io/tls", "stringData": serving}),
        ("serviceaccounts", "svclb", {}),
    ]:
        if not api.find(f"{cloud.SYSTEM}/{resource}/{name}"):
            api.post(f"{cloud.SYSTEM}/{resource}", {"metadata": {"name": name}, **fields})
