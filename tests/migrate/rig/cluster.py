"""Hosts on one bridge, with k3s's layout installed by ../packaged/install.sh."""

import concurrent.futures
import ctypes
import functools
import hashlib
import json
import os
import shutil
import zlib
from pathlib import Path

from k3s.client import Client

from .commands import HERE, eventually, expect, run
from .host import GATEWAY, Host

PROGRAMS = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "coracle-tools/migrate")
DATA = "/var/lib/rancher/k3s"
# The Deployment of each packaged component, which is also the name of its image.
COMPONENTS = {"coredns": "coredns", "local-storage": "local-path-provisioner", "metrics-server": "metrics-server", "traefik": "traefik"}
CLONE_NEWNET = 0x40000000


def in_parallel(function, items):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        return list(pool.map(function, items))


def is_ready(item):
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in item.get("status", {}).get("conditions", []))


def unpack_programs(host):
    """k3s's processes are recognized by the folder into which it unpacks its programs. Hard links keep that cheap."""
    if not host.path("/usr/local/bin/k3s").exists():
        return
    release = Path(DATA, "data", hashlib.sha256((PROGRAMS / "version").read_bytes()).hexdigest())
    folder = host.path(release)
    folder.mkdir(parents=True)
    run("cp", "-al" if folder.stat().st_dev == PROGRAMS.stat().st_dev else "-a", PROGRAMS / "bin", folder)
    # containerd is one of the names of k3s's inner binary.
    (folder / "bin/containerd").rename(folder / "bin/k3s")
    (folder / "bin/containerd").symlink_to("k3s")
    folder.with_name("current").symlink_to(release)
    folder.with_name("cni").mkdir()
    for name in "bandwidth bridge flannel host-local loopback portmap".split():
        (folder.with_name("cni") / name).symlink_to(release / "bin" / name)


class Cluster:
    def __init__(self, folder):
        self.folder = Path(folder).resolve()
        # Derived from the folder, so that several clusters can exist.
        self.id = f"k3s{zlib.crc32(bytes(self.folder)):08x}"
        self.first = Host(self, "s1")

    @property
    def hosts(self):
        return sorted((Host(self, path.parent.name) for path in self.folder.glob("[sa][1-9]/root")), key=lambda host: host.number)

    def shared_folders(self):
        return [f"{HERE}:/opt/rig", f"{PROGRAMS}:/opt/programs", *(f"{path}:{path}" for path in os.environ.get("SHARE", "").split())]

    def join_network(self):
        """Moves this process to the bridge, from which it reaches the hosts and nothing else."""
        path = Path(f"/run/netns/{self.id}")
        if not path.exists():
            run("ip", "netns", "add", self.id)
            bridge = f"link set lo up\nlink add br0 up address 02:00:00:00:00:fe type bridge\naddress add {GATEWAY}/24 dev br0\n"
            run("ip", "-n", self.id, "-batch", "-", stdin=bridge)
        with path.open() as namespace:
            expect(ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0, f"failed to enter {path}")

    def client(self, host=None, token=None):
        """Uses the credentials that k3s issued at its first start."""
        identity = None if token else self.folder / "client-admin"
        return Client(f"{(host or self.first).address}:6443", self.folder / "server-ca.crt", identity, token, agent="test")

    @functools.cached_property
    def api(self):
        return self.client()

    def kubectl_command(self, *arguments):
        options = ["--kubeconfig", self.folder / "kubeconfig", "--cache-dir", self.folder / "cache"]
        return ["env", "-i", PROGRAMS / "bin/kubectl", *options, *arguments]

    def kubectl(self, *arguments, **options):
        return run(*self.kubectl_command(*arguments), label=f"kubectl {' '.join(map(str, arguments))}", **options)

    def up(self, servers=1, agents=0, disable=()):
        expect(not self.folder.exists() or not any(self.folder.iterdir()), f"{self.folder} is not empty")
        deployments = [name for component, name in COMPONENTS.items() if component not in disable]
        self.join_network()
        for name in [f"s{n + 1}" for n in range(servers)] + [f"a{n + 1}" for n in range(agents)]:
            host = Host(self, name)
            host.create_disk()
            host.boot()
            self._install(host, ["--cluster-init"] if servers > 1 and name == "s1" else [], disable, deployments)
        for name in deployments:
            path = f"/apis/apps/v1/namespaces/kube-system/deployments/{name}"
            eventually(f"{name} is ready", lambda path=path: self.api.get(path)["status"].get("readyReplicas"), 900)

    def _install(self, host, flags, disable, deployments):
        images = host.path(f"{DATA}/agent/images")
        images.mkdir(parents=True)
        for name in ["pause", "busybox", "klipper-helm", "klipper-lb", *deployments]:
            (images / f"{name}.tar").symlink_to(f"/opt/programs/images/{name}.tar")
        host.install(HERE / "k3s/k3s", "k3s")
        unpack_programs(host)
        # runc needs a newer libseccomp than Debian's.
        host.run("ldconfig", "-X", "/opt/programs/lib")
        # Settings come from all three places: the file, the unit and its environment.
        if host.is_server:
            host.write("/etc/rancher/k3s/config.yaml", f"tls-san: [k3s.test]\ndisable: {json.dumps(list(disable))}\n")
        variables = []
        if host.name != "s1":
            token = self.first.path(f"{DATA}/server/token").read_text().strip()
            variables += [f"K3S_URL=https://{self.first.address}:6443", f"K3S_TOKEN={token}"]
        role = "server" if host.is_server else "agent"
        host.run("env", *variables, "sh", "/opt/programs/install.sh", role, "--node-label", f"rack={host.name}", *flags)
        if host.name == "s1":
            for name in ("server-ca.crt", "client-admin.crt", "client-admin.key"):
                shutil.copy(host.path(f"{DATA}/server/tls/{name}"), self.folder)
            kubeconfig = host.path("/etc/rancher/k3s/k3s.yaml").read_text()
            (self.folder / "kubeconfig").write_text(kubeconfig.replace("127.0.0.1", host.address))
        eventually(f"node {host.name} is ready", lambda: is_ready(self.api.get(f"/api/v1/nodes/{host.name}")), 900)
        # From now on only containerd's store has the images, as if they had been pulled.
        shutil.rmtree(images)

    def import_images(self, *names):
        for host in self.hosts:
            for name in names:
                host.run("k3s", "ctr", "images", "import", "--local", f"/opt/programs/images/{name}.tar")

    def boot(self):
        self.join_network()
        in_parallel(Host.boot, self.hosts)

    def power_cut(self):
        in_parallel(Host.power_cut, self.hosts)

    def save(self, copy):
        """Leaves the hosts switched off."""
        expect(not Path(copy).exists(), f"{copy} exists")
        self.power_cut()
        run("rm", "-rf", *(host.path(f"{DATA}/data") for host in self.hosts))
        run("cp", "-a", "--reflink=auto", self.folder, f"{copy}.partial")
        os.rename(f"{copy}.partial", copy)
        in_parallel(unpack_programs, self.hosts)

    def restore(self, copy):
        expect(Path(copy, "kubeconfig").exists(), f"{copy} is not a saved cluster")
        self.down()
        expect(not self.folder.exists() or not any(self.folder.iterdir()), f"{self.folder} is neither empty nor a cluster")
        run("cp", "-aT", "--reflink=auto", copy, self.folder)
        in_parallel(unpack_programs, self.hosts)
        self.boot()

    def down(self):
        self.power_cut()
        vars(self).pop("api", None)
        if Path(f"/run/netns/{self.id}").exists():
            run("ip", "netns", "delete", self.id)
        if self.hosts:
            run("rm", "-rf", "--one-file-system", self.folder)
