"""The part `requests`: the lines of requests.txt, whose header describes the format."""
import re
import time
from pathlib import Path

from . import kubectl
from .server import PATCH_TYPES, TABLE

FILE = Path(__file__).parents[1] / "requests.txt"


def check(pair):
    pair.section = "other requests"
    for line in FILE.read_text().splitlines():
        if line.startswith("kubectl "):
            kubectl.check(pair, line)
        elif line and not line.startswith("#"):
            check_request(pair, line)


def check_request(pair, line):
    method, path, body = re.fullmatch(r"(\S+) (\S+) ?(.*)", line).groups()
    # Results are grouped by the path as it is written, which is the same in each run.
    kind = path.partition("?")[0]
    path, body = (re.sub(r"\bNS\b|(?<=%3D)NS\b", pair.namespace, text) for text in (path, body))
    headers = {}
    while option := re.match(r"(\w[\w-]*)=(\S+)\s*", body):
        headers[option[1]], body = option[2].replace("~", " "), body[option.end():]
    silent, anonymous = bool(headers.pop("silent", None)), bool(headers.pop("anonymous", None))
    time.sleep(float(headers.pop("wait", 0)))
    if headers.get("Content-Type") in PATCH_TYPES:
        headers["Content-Type"] = PATCH_TYPES[headers["Content-Type"]]
    if headers.get("Accept") == "table":
        headers["Accept"] = TABLE
    if silent:
        pair.send(method, path, body or None, headers, anonymous)
    else:
        pair.check(kind, method, path, body or None, headers, anonymous, live=True)
