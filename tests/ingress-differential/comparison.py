"""Finds the differences between two observations, and their explanations."""

import re
from dataclasses import dataclass
from pathlib import Path

import yaml
from model import Observation

ABSENT = "(absent)"
SERVED = "served although the reference refuses"
# Properties of one connection or moment, and the proxy's name.
INCIDENTAL = re.compile(r"\w+\.\w+\.(connection|keep-alive)|client\.\w+\.(date|server|transfer-encoding|content-length)")
# The wording of a proxy's own pages.
OWN_PAGE = re.compile(r"client\.(body|\w+\.(content-type|x-content-type-options))")
# Field, pattern and replacement, for values that are random or have equivalent forms.
EQUIVALENTS = [
    ("header.x-request-id", r"^[0-9a-f]{32}$", "(random)"),
    ("header.set-cookie", r"(?m)^(sticky)=[^;]+", r"\1=(endpoint)"),
    ("header.location", r"^(https?://[^/?]+)$", r"\1/"),
    ("header.retry-after", r"^\d+$", "(seconds)"),
    ("header.x-retry-in", r".+", "(duration)"),
]
LISTS = re.compile(r"client\.header\.(vary|access-control-\w+-(methods|headers))")


@dataclass(frozen=True)
class Difference:
    field: str
    reference: str
    coracle: str

    def __str__(self) -> str:
        return f"{self.field}: reference {self.reference[:200]!r}, Coracle {self.coracle[:200]!r}"


@dataclass(frozen=True)
class Explanation:
    """An entry of explained.yaml. All but the reason are regular expressions for the whole text."""

    reason: str
    case: str
    field: str
    reference: str
    coracle: str
    request: str = ".*"

    def covers(self, case: str, request: str, difference: Difference) -> bool:
        texts = {"case": case, "request": request} | vars(difference)
        return difference.field != SERVED and all(re.fullmatch(getattr(self, key), text, re.DOTALL) for key, text in texts.items())


def explanations() -> list[Explanation]:
    return [Explanation(**entry) for entry in yaml.load(Path(__file__).with_name("explained.yaml").read_text(), yaml.BaseLoader)]


def differences(reference: Observation, coracle: Observation) -> list[Difference]:
    """Another outcome implies other details, so it is the only difference then."""
    if outcome(reference) != outcome(coracle):
        is_exposed = "backend.server" in coracle and "backend.server" not in reference
        return [Difference(SERVED if is_exposed else "outcome", outcome(reference), outcome(coracle))]
    is_own_page = "client.header.served-by" not in reference
    left, right = normalized(reference, is_own_page), normalized(coracle, is_own_page)
    fields = [field for field in sorted(left | right) if ".spelling." not in field or field in left and field in right]
    return [Difference(field, left.get(field, ABSENT), right.get(field, ABSENT)) for field in fields if left.get(field) != right.get(field)]


def outcome(seen: Observation) -> str:
    """The status and the servers that received the request, such as `200 auth a`."""
    fields = ["client.status", "auth.server", "backend.server", "errors.server", "mirror.server"]
    return " ".join(seen[field] for field in fields if field in seen)


def normalized(seen: Observation, is_own_page: bool) -> Observation:
    result = {}
    for field, value in seen.items():
        if INCIDENTAL.fullmatch(field) or is_own_page and OWN_PAGE.fullmatch(field):
            continue
        for suffix, pattern, replacement in EQUIVALENTS:
            value = re.sub(pattern, replacement, value) if field.endswith(suffix) else value
        if LISTS.fullmatch(field):
            value = ",".join(sorted(set(re.split(r"[,\s]+", value))))
        if field == "client.header.set-cookie":
            value = "\n".join(sorted("; ".join(sorted(cookie.split("; "))) for cookie in value.splitlines()))
        result[field] = value
    return result
