"""Runs the pods of variants.yaml on a running reference node and on Coracle, and prints the differences by class."""
import argparse
import concurrent.futures
import json
import pathlib
import re
import secrets
import shlex
import sys
import tempfile

import yaml

from . import images, known
from .cluster import Cluster
from .report import differences, report, share, summarize
from .session import run_all

SUITE = pathlib.Path(__file__).resolve().parents[1]


def regex(text):
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"invalid regular expression: {error}") from error


def recording(path):
    """The reference's side of a log."""
    try:
        pods = json.loads(pathlib.Path(path).read_text())["reference"]
        return {name: {tuple(key): value for *key, value in seen} for name, seen in pods.items()}
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise argparse.ArgumentTypeError(f"{path} is not a file written by --log: {error}") from error


def parse_arguments():
    parser = argparse.ArgumentParser(prog="compare", allow_abbrev=False, description=__doc__)
    parser.add_argument("--only", metavar="REGEX", type=regex, default="", help="Run only the variants whose name matches")
    parser.add_argument("--ignore", metavar="REGEX", type=regex, help='Omit differences whose "CLASS KEY" matches')
    parser.add_argument("--variants", metavar="FILE", type=argparse.FileType(), default=str(SUITE / "variants.yaml"),
                        help="Table of variants (default: variants.yaml)")
    parser.add_argument("--all", action="store_true", help="Also print the differences that known.yaml lists")
    parser.add_argument("--jobs", type=int, default=6, help="Concurrent pods in each cluster (default: 6)")
    parser.add_argument("--width", type=int, default=200, help="Characters shown of each value (default: 200)")
    parser.add_argument("--log", metavar="FILE", type=pathlib.Path, help="File that receives all observations of both clusters as JSON")
    parser.add_argument("--replay", metavar="FILE", type=recording, help="Take the reference's observations from an earlier --log")
    # Set by the script `compare`, which starts the clusters.
    parser.add_argument("--reference", help=argparse.SUPPRESS)
    parser.add_argument("--kubectl", type=shlex.split, help=argparse.SUPPRESS)
    parser.add_argument("--importer", type=shlex.split, help=argparse.SUPPRESS)
    parser.add_argument("--check-arguments", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    args.table = yaml.safe_load(args.variants)
    args.known = known.load(SUITE / "known.yaml")
    args.selected = {name: variant for name, variant in args.table["variants"].items() if args.only.search(name)}
    if not args.selected:
        parser.error(f"no variant matches {args.only.pattern!r}")
    if args.replay is not None and (missing := args.selected.keys() - args.replay.keys()):
        parser.error(f"--replay: the log lacks the variants {', '.join(sorted(missing))}")
    if args.jobs < 1:
        parser.error("--jobs must be at least 1")
    return args


def main():
    args = parse_arguments()
    if args.check_arguments:
        return 0
    namespace, node = f"compare-{secrets.token_hex(3)}", SUITE / "node"
    clusters = {"reference": Cluster([node, "kubectl", args.reference], [node, "import", args.reference], namespace),
                "coracle": Cluster(args.kubectl, args.importer, namespace)}
    with tempfile.TemporaryDirectory(prefix="compare-") as scratch, concurrent.futures.ThreadPoolExecutor() as pool:
        archive = pathlib.Path(scratch, "images.tar")
        archive.write_bytes(images.archive(args.table["images"]))
        futures = {side: pool.submit(run_all, cluster, archive, args.table["objects"], args.selected, args.jobs)
                   for side, cluster in clusters.items() if side == "coracle" or not args.replay}
        results = {side: future.result() for side, future in futures.items()}
    if args.replay:
        results["reference"] = {name: args.replay[name] for name in args.selected}
    if args.log:
        observations = {side: {name: sorted([*key, value] for key, value in seen.items()) for name, seen in pods.items()}
                        for side, pods in results.items()}
        args.log.write_text(json.dumps(observations, indent=1, sort_keys=True))
    found = differences(results["reference"], results["coracle"], args.ignore)
    unknown = known.unknown(found, args.known)
    report(found if args.all else unknown, args.width)
    summarize(found, unknown, share(results["reference"], results["coracle"], args.ignore), len(args.selected))
    return 1 if unknown else 0


sys.exit(main())
