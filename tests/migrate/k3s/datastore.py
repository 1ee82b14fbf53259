"""SQLite behind kine, or etcd for several servers (pkg/cluster, pkg/etcd)."""

import hashlib

from .client import Client
from .processes import daemon, retry, spawn
from .settings import SERVER, TLS, write

MEMBERS = "db/etcd/initial-cluster"
KEYS = TLS / "etcd"


def member_name(node):
    return f"{node}-{hashlib.sha256(node.encode()).hexdigest()[:8]}"


def etcd():
    return Client("127.0.0.1:2379", KEYS / "server-ca.crt", KEYS / "client")


def add_member(node, address):
    added = etcd().post("/v3/cluster/member/add", {"peerURLs": [f"https://{address}:2380"], "isLearner": True})
    spawn(retry, lambda: etcd().post("/v3/cluster/member/promote", {"ID": added["member"]["ID"]}))
    return ",".join(f"{member.get('name', member_name(node))}={member['peerURLs'][0]}" for member in added["members"])


def start(settings):
    """Returns the flags with which the API server reaches it."""
    if not settings.has_etcd:
        daemon(f"kine --listen-address unix://{SERVER}/kine.sock --metrics-bind-address 0 --compact-interval 5m")
        return f"--etcd-servers unix://{SERVER}/kine.sock --etcd-compaction-interval 0"
    name, peer, client = member_name(settings.name), f"https://{settings.address}:2380", f"https://{settings.address}:2379"
    write(SERVER / "db/etcd/name", name)
    members = f"{(SERVER / MEMBERS).read_text()} --initial-cluster-state existing" if settings.server else f"{name}={peer}"
    daemon(f"""etcd --name {name} --data-dir {SERVER}/db/etcd --initial-cluster {members} --heartbeat-interval 500 --election-timeout 5000
        --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --log-level error
        --listen-client-urls https://127.0.0.1:2379,{client} --advertise-client-urls {client}
        --client-cert-auth --trusted-ca-file {KEYS}/server-ca.crt --cert-file {KEYS}/server-client.crt --key-file {KEYS}/server-client.key
        --peer-client-cert-auth --peer-trusted-ca-file {KEYS}/peer-ca.crt
        --peer-cert-file {KEYS}/peer-server-client.crt --peer-key-file {KEYS}/peer-server-client.key""")
    # A read succeeds once this member votes and has a leader.
    retry(lambda: etcd().post("/v3/kv/range", {"key": "AA=="}))
    return f"""--etcd-servers https://127.0.0.1:2379 --etcd-cafile {KEYS}/server-ca.crt
        --etcd-certfile {KEYS}/client.crt --etcd-keyfile {KEYS}/client.key"""
