"""Sends each field of each kind in several invalid forms, as dry runs."""
import json

from .objects import REMOVED, fields, renamed, with_field, without_indexes

# Maps with arbitrary keys, of which one entry is enough.
FREE_MAPS = {"data", "stringData", "binaryData", "labels", "annotations", "matchLabels", "nodeSelector", "limits", "requests", "hard",
             "parameters"}
TYPE_FIELDS = ("apiVersion", "kind")
# All kinds decode the type fields alike, so they are mutated only while fewer fields than this have been covered.
TYPE_FIELD_LIMIT = 40
# The number of maps in an object that are tried with every level of field validation.
MAPS_WITH_ALL_LEVELS = 2


def check(pair, manifest, collection, stored_path, covered):
    """`stored_path` is that of the created object, or None. `covered` holds the fields of earlier objects, which are left out."""
    pair.section = "mutations"
    kind, maps = manifest["kind"], 0
    stored = [server.get(stored_path) for server in pair.servers] if stored_path else None
    if stored and isinstance(manifest["metadata"].get("name"), str):
        manifest = renamed(manifest, "m")
    for path, value in fields(manifest):
        key, label = coverage_key(kind, path), ".".join(map(str, path))
        if key in covered or path[0] in TYPE_FIELDS and len(covered) > TYPE_FIELD_LIMIT:
            continue
        covered.add(key)
        for note, replacement in replacements(value):
            pair.check(kind, "POST", f"{collection}?dryRun=All", with_field(manifest, path, replacement), note=f"({label} {note})")
        if isinstance(value, dict):
            for level in ("Strict", "Warn", "Ignore") if maps < MAPS_WITH_ALL_LEVELS else ("Strict",):
                for note, body in invalid_keys(manifest, path, value):
                    pair.check(kind, "POST", f"{collection}?dryRun=All&fieldValidation={level}", body, note=f"({label} {note}, {level})")
            maps += 1
        elif stored and path[0] not in TYPE_FIELDS and (bodies := updates(stored, path, value)):
            pair.check(kind, "PUT", f"{stored_path}?dryRun=All", bodies, note=f"({label} changed)", live=True)


def coverage_key(kind, path):
    """The pod templates of all workloads count as one, except those of Deployments and PodTemplates."""
    key = (kind, *without_indexes(path))
    template = max((index for index, step in enumerate(path) if step in ("template", "jobTemplate")), default=None)
    if template is not None and kind not in ("Deployment", "PodTemplate") and "spec" in path[template:]:
        key = ("template", *without_indexes(path[template + 1:]))
    return (*key[:-1], "*") if len(path) > 2 and path[-2] in FREE_MAPS else key


def replacements(value):
    yield "missing", REMOVED
    yield "of a wrong type", 17 if isinstance(value, str) else "text"
    if isinstance(value, str):
        yield from (("bad value", "Not valid!"), ("empty", ""))
    elif isinstance(value, bool):
        yield "inverted", not value
    elif isinstance(value, int | float):
        yield from (("negative", -1), ("large", 99999999))
    elif isinstance(value, list) and value:
        yield from (("with an item twice", value + value[:1]), ("emptied", []))


def invalid_keys(manifest, path, value):
    yield "unknown field", with_field(manifest, (*path, "bogus"), 1)
    if value:
        # A dictionary cannot hold a key twice, so the second one has a marker that is removed from the JSON text.
        key = next(iter(value))
        yield "duplicate field", json.dumps(with_field(manifest, (*path, f"\x01{key}"), value[key])).replace("\\u0001", "")


def other_value(value):
    if isinstance(value, str):
        return value + "x"
    if isinstance(value, bool):
        return not value
    return value + 1 if isinstance(value, int | float) else REMOVED


def updates(stored, path, value):
    """Each server's stored object with another value in the field, or None if a server has dropped the field."""
    try:
        bodies = tuple(with_field(current, path, other_value(value)) for current in stored)
        for body in bodies:
            body["metadata"] = {key: item for key, item in body["metadata"].items() if key not in ("resourceVersion", "managedFields")}
    except (KeyError, IndexError, TypeError):
        return None
    return bodies
