"""Runs the selected variants on one cluster."""
import concurrent.futures
import http.client
import pathlib
import subprocess
import sys
from typing import Any

from . import tree, variant
from .cluster import Cluster
from .variant import Observations


def attempt(cluster: Cluster, name: str, spec: dict[str, Any]) -> Observations:
    """A variant that cannot be observed must not lose the others. Its outcome names the cluster, so it always differs."""
    try:
        return tree.run(cluster, spec) if name == tree.NAME else variant.run(cluster, name, spec)
    except (RuntimeError, OSError, IndexError, http.client.HTTPException, subprocess.TimeoutExpired) as error:
        print(f"failed to observe {name}: {error!r}", file=sys.stderr)
        return {("outcome", "", "not observed"): f"{error!r} from {cluster.prefix[0]}"}


def run_all(cluster: Cluster, archive: pathlib.Path, objects: list[Any], variants: dict[str, Any], jobs: int) -> dict[str, Observations]:
    try:
        cluster.set_up(archive, objects)
        alone = {name: attempt(cluster, name, spec) for name, spec in variants.items() if name == tree.NAME}
        others = [name for name in variants if name not in alone]
        with concurrent.futures.ThreadPoolExecutor(jobs) as pool:
            return alone | dict(zip(others, pool.map(lambda name: attempt(cluster, name, variants[name]), others), strict=True))
    except Exception as error:
        # The traceback appears only when the other cluster has finished.
        print(f"{cluster.prefix[0]} failed: {error!r}", file=sys.stderr)
        raise
    finally:
        cluster.tear_down()
