"""The blobs in a server's data directory."""

from hosts import eventually
from images import file_digest


def files(cluster, server):
    return [path for path in (cluster.data(server) / "server/images").rglob("*") if path.is_file()]


def complete(cluster, server):
    """Returns the complete files, each with the digest that its name claims."""
    return {path: f"sha256:{path.name}" for path in files(cluster, server) if path.parent.name == "blobs"}


def await_copies(cluster, server, digests):
    eventually(f"{server} has every blob", lambda: digests <= set(complete(cluster, server).values()), seconds=420)


def assert_intact(cluster, server):
    damaged = [path for path, digest in complete(cluster, server).items() if file_digest(path) != digest]
    assert not damaged, f"files with a wrong digest: {damaged}"
