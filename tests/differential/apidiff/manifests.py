"""Loads objects from YAML and JSON files."""
import json
import sys
from collections import Counter

import yaml

from .objects import fields, without_indexes

MAX_FILE_SIZE = 400_000


class Loader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):
    """Reads dates and `=` as strings, as Kubernetes does."""
    yaml_implicit_resolvers = {
        first: [(tag, pattern) for tag, pattern in resolvers if not tag.endswith((":timestamp", ":value"))]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }


def load(paths, per_kind):
    """The objects below the paths, without those that have the same kind and set of fields as an earlier one."""
    by_shape, skipped = {}, 0
    for file in files(paths):
        try:
            for found in objects_in(file):
                shape = frozenset(without_indexes(path) for path, _ in fields(found))
                by_shape.setdefault((found["apiVersion"], found["kind"], shape), found)
        except (OSError, ValueError, yaml.YAMLError) as error:
            # Other projects' folders also hold templates.
            skipped += 1
            print(f"skipped {file}: {' '.join(str(error).split())[:120]}", file=sys.stderr)
    objects, counts = [], Counter()
    for found in by_shape.values():
        counts[found["kind"]] += 1
        if counts[found["kind"]] <= per_kind:
            objects.append(found)
    print(f"{len(objects)} objects loaded, {skipped} files skipped", file=sys.stderr)
    return objects


def files(paths):
    for path in paths:
        visible = (file for file in path.rglob("*") if not any(part.startswith(".") for part in file.relative_to(path).parts))
        for file in [path] if path.is_file() else sorted(visible, key=str):
            if file.suffix in (".yaml", ".yml", ".json") and file.is_file():
                yield file


def objects_in(file):
    if file.stat().st_size > MAX_FILE_SIZE:
        raise ValueError(f"larger than {MAX_FILE_SIZE} bytes")
    text = file.read_text()
    if "apiVersion" not in text:
        return
    for document in [json.loads(text)] if file.suffix == ".json" else list(yaml.load_all(text, Loader)):
        is_list = isinstance(document, dict) and document.get("kind") == "List" and isinstance(document.get("items"), list)
        yield from filter(is_object, document["items"] if is_list else [document])


def is_object(document):
    return (isinstance(document, dict) and all(isinstance(document.get(key), str) for key in ("apiVersion", "kind"))
            and isinstance(document.get("metadata") or {}, dict))
