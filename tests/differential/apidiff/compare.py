"""Classifies the differences of two responses. Differences with the same cause should get the same class."""
import re
from typing import Any, NamedTuple

from .diff import differences, only_in
from .normalize import INSTALLATION_PATHS, normalize
from .server import NO_RESPONSE


class Difference(NamedTuple):
    category: str
    theirs: Any
    ours: Any
    # The place within the response, if the class does not name it.
    place: str = ""


class Cause(NamedTuple):
    field: str
    reason: str
    message: str

    def __str__(self):
        return ": ".join(self)


def generalize(message):
    """A message without the quoted values, objects and numbers that are specific to one request."""
    text = re.sub(r"\s*\n\s*", " ", str(message))
    text = re.sub(r'"(\\.|[^"\\])*"', '"…"', text)
    text = re.sub(r'\[(\d+|"…")\]', "[]", text)
    text = re.sub(r"\{[^{}]*(\{[^{}]*(\{[^{}]*\}[^{}]*)*\}[^{}]*)*\}", "{…}", text)
    return re.sub(r"\d+", "N", text)[:260]


def presence(theirs, ours):
    return "missing" if ours is None else "extra" if theirs is None else "differs"


def compare_names(category, theirs, ours):
    """`category` has a placeholder for "missing" or "extra"."""
    if missing := sorted(only_in(theirs, ours)):
        yield Difference(category.format("missing"), missing, None)
    if extra := sorted(only_in(ours, theirs)):
        yield Difference(category.format("extra"), None, extra)


def compare(theirs, ours, live=False, ignored_paths=None):
    bodies = normalize(theirs.body, live), normalize(ours.body, live)
    if theirs.code == ours.code == NO_RESPONSE:
        yield Difference("no response from either server", *bodies)
        return
    if theirs.code != ours.code:
        yield compare_codes((theirs.code, ours.code), bodies)
        return
    if theirs.content_type != ours.content_type:
        types = theirs.content_type, ours.content_type
        yield Difference(f"content type {types[0] or 'none'} → {types[1] or 'none'}", *types)
    yield from compare_warnings(normalize(theirs.warnings), normalize(ours.warnings))
    yield from compare_failures(*bodies) if all(map(is_failure, bodies)) else compare_bodies(*bodies, ignored_paths)


def is_failure(body):
    return isinstance(body, dict) and body.get("kind") == "Status" and body.get("status") == "Failure"


def compare_codes(codes, bodies):
    def describe(transform):
        return [f"{code} {transform(body.get('message', ''))}" if is_failure(body) else str(code)
                for code, body in zip(codes, bodies, strict=True)]

    return Difference("code " + " → ".join(describe(generalize)), *describe(str))


def compare_warnings(theirs, ours):
    missing, extra = only_in(theirs, ours), only_in(ours, theirs)
    yield from (Difference(f"warning missing: {generalize(warning)}", warning, None) for warning in missing)
    yield from (Difference(f"warning extra: {generalize(warning)}", None, warning) for warning in extra)
    if theirs != ours and not missing and not extra:
        yield Difference("warnings in another order", theirs, ours)


def causes_of(status):
    causes = (status.get("details") or {}).get("causes") or []
    return [Cause(*(cause.get(key, "") for key in Cause._fields)) for cause in causes]


def compare_failures(theirs, ours):
    causes = causes_of(theirs), causes_of(ours)
    has_same_causes = all(causes) and sorted(causes[0]) == sorted(causes[1])
    if all(causes) and not has_same_causes:
        yield from compare_causes(*causes)
        return
    # Upstream lists conflicts in random order.
    if has_same_causes and causes[0][0].reason == "FieldManagerConflict":
        return
    messages = theirs.pop("message", None), ours.pop("message", None)
    if messages[0] != messages[1]:
        category = "same causes, message differs" if has_same_causes else "message: " + " → ".join(map(generalize, messages))
        yield Difference(category, *messages)
    if has_same_causes and causes[0] != causes[1]:
        yield Difference("causes in another order", *causes)
        del theirs["details"]["causes"], ours["details"]["causes"]
    yield from (Difference(f"Status{path}", *values) for path, *values in differences(theirs, ours))


def compare_causes(theirs, ours):
    missing, extra = only_in(theirs, ours), only_in(ours, theirs)
    for cause in missing:
        counterpart = next((other for other in extra if other.field == cause.field), None)
        expected, actual = generalize(cause.message), generalize(counterpart.message) if counterpart else "none"
        if counterpart and actual[:80] == expected[:80]:
            actual = "same beginning, then differs"
        yield Difference(f"cause {generalize(cause.field)}: {expected} → {actual}", str(cause), counterpart and str(counterpart))
    for cause in extra:
        if all(cause.field != other.field for other in missing):
            yield Difference(f"cause extra {generalize(cause.field)}: {generalize(cause.message)}", None, str(cause))


def compare_bodies(theirs, ours, ignored_paths):
    for path, *values in differences(theirs, ours):
        if INSTALLATION_PATHS.search(path) or ignored_paths and re.search(ignored_paths, path):
            continue
        if managed := re.match(r".*managedFields\[\]\.fieldsV1(.*)", path):
            path = "managedFields " + re.sub(r"^.*\.(f:[^.]+)(\..*)?$", r"…\1", managed[1])
        yield Difference(f"{path.lstrip('.') or 'response'} {presence(*values)}", *values)
