"""Compares OpenAPI documents by path and by schema. Each document counts as one request."""
import re

from .compare import Difference, compare_names, presence
from .diff import differences


def check(pair):
    documents = [server.get("/openapi/v2") for server in pair.servers]
    pair.record("GET OpenAPI v2", "OpenAPI v2", compare_documents("v2", *documents))
    theirs, ours = indexes = [server.get("/openapi/v3")["paths"] for server in pair.servers]
    pair.record("GET /openapi/v3", "OpenAPI v3", compare_names("v3 documents {}", theirs, ours))
    for name in sorted(theirs.keys() & ours.keys()):
        documents = [server.get(index[name]["serverRelativeURL"]) for server, index in zip(pair.servers, indexes, strict=True)]
        pair.record(f"GET OpenAPI v3 {name}", f"OpenAPI v3 {name}", compare_documents("v3", *documents))


def canonical(value, parameters):
    """Inlines shared parameters and sorts lists of strings."""
    if isinstance(value, dict):
        if str(value.get("$ref", "")).startswith("#/parameters/"):
            return parameters.get(value["$ref"].rsplit("/", 1)[1], value)
        return {key: canonical(child, parameters) for key, child in value.items()}
    if isinstance(value, list):
        return sorted(value) if all(isinstance(item, str) for item in value) else [canonical(item, parameters) for item in value]
    return value


def sections(document):
    remainder = canonical(document, document.get("parameters", {}))
    remainder.pop("parameters", None)
    schemas = remainder.pop("definitions", None) or (remainder.pop("components", None) or {}).get("schemas", {})
    return {"path": remainder.pop("paths", {}), "schema": schemas, "document": {"": remainder}}


def general_path(section, path):
    if section == "path":
        return re.sub(r"^\.(get|put|post|patch|delete|options|head)\b", ".VERB", path)
    return re.sub(r".*\.", "… .", path) if section == "schema" else path


def compare_documents(version, *documents):
    their_sections, our_sections = map(sections, documents)
    for section, theirs in their_sections.items():
        ours = our_sections[section]
        for key in sorted(theirs | ours):
            if key not in ours:
                yield Difference(f"{version} {section} missing", key, None, key)
            elif key not in theirs:
                yield Difference(f"{version} {section} extra", None, key, key)
            else:
                for path, *values in differences(theirs[key], ours[key]):
                    yield Difference(f"{version} {section} {general_path(section, path)} {presence(*values)}", *values, key + path)
