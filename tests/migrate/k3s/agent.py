"""containerd, the kubelet, kube-proxy and flannel with k3s's paths and settings (cmd/k3s, pkg/agent, pkg/daemons/agent)."""

import os
import secrets
import subprocess
import time
import urllib.parse
from pathlib import Path

from . import balancer, certificates
from .client import Client
from .processes import daemon, every, retry
from .settings import AGENT, DATA, DNS, DOMAIN, POD_RANGE, VERSION, image, write

CNI = DATA / "data/cni"
SOCKET = "/run/k3s/containerd/containerd.sock"
PASSWORD = Path("/etc/rancher/node/password")
KUBECONFIGS = {"kubelet": "client-kubelet", "kubeproxy": "client-kube-proxy", "k3scontroller": "client-k3s-controller"}


def identity(settings):
    if not PASSWORD.exists():
        write(PASSWORD, secrets.token_hex(16) + "\n")
    return {"name": settings.name, "address": settings.address, "password": PASSWORD.read_text().strip()}


def start(settings, files):
    certificates.store(AGENT, files)
    port = 6443 if settings.role == "server" else 6444
    for name, user in KUBECONFIGS.items():
        write(AGENT / f"{name}.kubeconfig", certificates.kubeconfig(port, AGENT / "server-ca.crt", AGENT / user))
    kubelet, controller = (
        Client(f"127.0.0.1:{port}", AGENT / "server-ca.crt", AGENT / user) for user in ("client-kubelet", "client-k3s-controller")
    )
    if settings.role == "agent":
        follow_servers(settings.server, controller)
    for name in ("ipv4/conf/all/forwarding", "ipv4/conf/default/forwarding", "bridge/bridge-nf-call-iptables"):
        Path("/proc/sys/net", name).write_text("1")
    start_containerd()
    start_kubelet(settings)
    node = f"/api/v1/nodes/{settings.name}"
    retry(lambda: kubelet.patch(node, metadata={"annotations": settings.annotations()}))
    daemon(f"""kube-proxy --kubeconfig {AGENT}/kubeproxy.kubeconfig --proxy-mode iptables --cluster-cidr {POD_RANGE}
        --healthz-bind-address 127.0.0.1 --hostname-override {settings.name}
        --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0s --conntrack-tcp-timeout-close-wait 0s""")
    while "podCIDR" not in retry(lambda: controller.get(node))["spec"]:
        time.sleep(1)
    start_flannel(settings)


def follow_servers(url, api):
    default = urllib.parse.urlsplit(url).hostname
    servers = [default]

    def update():
        endpoints = api.get("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes")["endpoints"]
        found = [endpoint["addresses"][0] for endpoint in endpoints or []]
        servers[:] = [*found, default]
        write(AGENT / "etc/k3s-agent-load-balancer.json", {"ServerURL": url, "ServerAddresses": [f"{address}:6443" for address in found]})

    balancer.start(servers)
    every(15, update)


def start_containerd():
    root = AGENT / "containerd"
    root.mkdir(0o711, exist_ok=True)
    # restrict_oom_score_adj is the rig's: without CAP_SYS_RESOURCE, runc cannot lower the score.
    config = write(AGENT / "etc/containerd/config.toml", f"""version = 3
root = "{root}"
state = "/run/k3s/containerd"

[grpc]
  address = "{SOCKET}"

[plugins.'io.containerd.internal.v1.opt']
  path = "{root}"

[plugins.'io.containerd.cri.v1.images']
  use_local_image_pull = true

[plugins.'io.containerd.cri.v1.images'.registry]
  config_path = "{AGENT}/etc/containerd/certs.d"

[plugins.'io.containerd.cri.v1.images'.pinned_images]
  sandbox = "{image("pause")}"

[plugins.'io.containerd.cri.v1.runtime']
  restrict_oom_score_adj = true

[plugins.'io.containerd.cri.v1.runtime'.cni]
  bin_dirs = ["{CNI}"]
  conf_dir = "{AGENT}/etc/cni/net.d"

[plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"

[plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes.runc.options]
  SystemdCgroup = true
""")
    plugins = [
        {"type": "flannel", "delegate": {"hairpinMode": True, "forceAddress": True, "isDefaultGateway": True}},
        {"type": "portmap", "capabilities": {"portMappings": True}},
        {"type": "bandwidth", "capabilities": {"bandwidth": True}},
    ]
    # k3s has version 1.0.0, which is newer than this release of flannel's plug-in.
    write(AGENT / "etc/cni/net.d/10-flannel.conflist", {"name": "cbr0", "cniVersion": "0.4.0", "plugins": plugins})
    daemon(f"containerd -c {config}", (root / "containerd.log").open("a"))
    ctr = ["ctr", "--address", SOCKET, "--namespace", "k8s.io"]
    retry(lambda: subprocess.run([*ctr, "version"], check=True, capture_output=True))
    for archive in sorted(AGENT.glob("images/*.tar")):
        subprocess.run([*ctr, "images", "import", "--local", archive], check=True)


def start_kubelet(settings):
    (AGENT / "pod-manifests").mkdir(0o750, exist_ok=True)
    config = write(AGENT / "etc/kubelet.conf.d/00-k3s-defaults.conf", {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "allowedUnsafeSysctls": ["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"],
        "authentication": {
            "anonymous": {"enabled": False},
            "webhook": {"enabled": True},
            "x509": {"clientCAFile": f"{AGENT}/client-ca.crt"},
        },
        "authorization": {"mode": "Webhook"},
        "cgroupDriver": "systemd",
        "clusterDNS": [DNS],
        "clusterDomain": DOMAIN,
        "containerRuntimeEndpoint": f"unix://{SOCKET}",
        "failSwapOn": False,
        "staticPodPath": f"{AGENT}/pod-manifests",
        "tlsCertFile": f"{AGENT}/serving-kubelet.crt",
        "tlsPrivateKeyFile": f"{AGENT}/serving-kubelet.key",
        # The rest is the rig's, for a machine with cgroup v1 or a full disk.
        "failCgroupV1": False,
        "evictionHard": {"imagefs.available": "100Mi", "nodefs.available": "100Mi"},
        "imageGCHighThresholdPercent": 100,
    })
    daemon(f"""kubelet --version={VERSION} --config-dir {config.parent} --kubeconfig {AGENT}/kubelet.kubeconfig --read-only-port 0
        --cloud-provider external --hostname-override {settings.name} --node-ip {settings.address}
        --node-labels={",".join(settings.node_label)}""")


def start_flannel(settings):
    network = {"Network": POD_RANGE, "EnableIPv6": False, "EnableIPv4": True, "IPv6Network": "::/0", "Backend": {"Type": "vxlan"}}
    config = write(AGENT / "etc/flannel/net-conf.json", network)
    os.environ["NODE_NAME"] = settings.name
    daemon(f"""flanneld --kube-subnet-mgr --kubeconfig-file {AGENT}/k3scontroller.kubeconfig --net-config-path {config} --ip-masq
        --set-node-network-unavailable=false --iptables-resync 60""")
