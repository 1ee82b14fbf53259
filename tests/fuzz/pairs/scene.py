"""Objects that refer to each other, their dimensions, and the same objects with some dimensions scaled. README.md has the notation."""
import itertools
from dataclasses import dataclass
from pathlib import Path

import yaml

HERE = Path(__file__).parent
# A limit that closes a large object can hide the cost of a smaller one, so each pair is also tried with one side small.
LARGE, SMALL = 1000, 64
SIZES = (LARGE, LARGE), (SMALL, LARGE), (LARGE, SMALL)
# For each unit of size.
TEXT_BYTES, MAP_ENTRIES, COPIES = 250, 5, 0.25
# Regular expressions of at most `size` characters that are expensive to compile or to match.
PATTERNS = {
    "classes": lambda size: "(?i)" + r"\p{Any}" * (size // 8),
    "states": lambda size: f".*0[01]{{{size // 2}}}x",
    "nested": lambda size: rf"(\w{{1,{size // 32 + 1}}}){{1,30}}x",
}

# The lists in an object's own metadata. One owner exists, so that the object is not collected.
METADATA_LISTS = {
    "finalizers": lambda size, _: [f"example.com/f{number}" for number in range(size * MAP_ENTRIES)],
    "ownerReferences": lambda size, words: [
        {"apiVersion": "v1", "kind": "Namespace", "name": words["OWN"], "uid": str(number or words["NAMESPACE_UID"])}
        for number in range(size)],
    "managedFields": lambda size, _: [
        {"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
         "fieldsV1": {f"f:{number:01000}": {} for number in range(size)}}],
}


@dataclass(frozen=True)
class Dimension:
    """A way in which one object can grow. The empty path stands for its number of copies."""

    owner: str
    path: tuple
    variant: str = ""

    def __str__(self):
        return f"{self.owner}.{'.'.join(map(str, self.path)) or 'copies'}" + (self.variant and f"({self.variant})")

    @property
    def is_metadata(self):
        return self.path[-1:] == ("metadata",)

    @property
    def is_count(self):
        """Whether it multiplies whole objects."""
        return not self.path or self.path[-1] in ("replicas", "parallelism")


class Scene:
    def __init__(self, name, document):
        self.name, self.effect, self.derives = name, document["effect"], document.get("derives")
        self.objects = {key: {"metadata": {}, **body} for key, body in document.items() if key not in ("effect", "derives")}
        self.dimensions = [Dimension(key, *found) for key, body in self.objects.items() for found in dimensions(body, ())]
        self.dimensions += [Dimension(key, ()) for key, body in self.objects.items() if "#" in body["metadata"].get("name", "")]

    def cases(self):
        """Yields maps from dimensions to sizes."""
        lists = [dimension for dimension in self.dimensions if dimension.variant in METADATA_LISTS]
        fields = [dimension for dimension in self.dimensions if dimension not in lists]
        # With every size, the lists of metadata would be most of any sample.
        yield from ({one: LARGE, other: SMALL} for one in lists for other in fields if not other.is_metadata)
        for one, other in itertools.combinations(fields, 2):
            # Copies of a large object are a large input, and metadata refers to nothing that it could multiply.
            is_input = one.owner == other.owner and (one.path == other.path or not other.path and one.variant not in PATTERNS)
            if not is_input and not (one.is_metadata and other.is_metadata):
                yield from ({one: first, other: second} for first, second in SIZES)
        # A limit on the references of one object is no limit on those of its copies.
        for count in (dimension for dimension in self.dimensions if dimension.is_count):
            for one, other in itertools.permutations(fields, 2):
                if one.owner != other.owner == count.owner and not (one.is_count or other.is_count or other.variant):
                    yield {one: LARGE, other: SMALL, count: SMALL}

    def added_objects(self, case):
        """How many objects the dimensions add, each by itself."""
        copies = sum(size for dimension, size in case.items() if dimension.is_count)
        return COPIES * copies + sum(size for dimension, size in case.items() if str(dimension) == self.derives)

    def title(self, case):
        return f"{self.name}: " + (" x ".join(f"{dimension}={size}" for dimension, size in case.items()) or "unscaled")

    def render(self, key, case, words):
        """The copies of one object. `words` are replaced in every string."""
        scaled = {dimension.path: (size, dimension.variant) for dimension, size in case.items() if dimension.owner == key}
        count = max(1, int(scaled.pop((), [0])[0] * COPIES))
        return [expand(self.objects[key], (), scaled, index, words) for index in range(count)]


def load():
    documents = [yaml.safe_load(file.read_text()) for file in sorted(HERE.glob("scenes/*.yaml"))]
    return [Scene(name, scene) for document in documents for name, scene in document.items()]


def kind_of(key):
    return key.split("-")[0]


def dimensions(value, path):
    """Yields the path and variant of each marked field, and of each metadata with each prefix that its annotations use."""
    if isinstance(value, list):
        for position, item in enumerate(value):
            yield from dimensions(item, item_path(path, position))
    elif isinstance(value, dict):
        for key, child in value.items():
            below = (*path, key.removesuffix("*"))
            if key.endswith("*"):
                yield below, ""
            if key == "metadata":
                prefixes = {name.split("/")[0] for name in child.get("annotations", {}) if "/" in name}
                yield from ((below, variant) for variant in ["labels", "example.com", *sorted(prefixes), *([] if path else METADATA_LISTS)])
            yield from dimensions(child, below)
    elif isinstance(value, str) and "PATTERN" in value:
        yield from ((path, family) for family in PATTERNS)


def item_path(path, position):
    return (*path, position) if position else path


def expand(value, path, scaled, index, words):
    size, variant = scaled.get(path, (0, ""))
    if isinstance(value, str):
        return expand_text(value, size, variant, index, words)
    if not isinstance(value, dict | list):
        return int(size * COPIES) or value
    # Only the first item of a scaled collection grows further, except for patterns, which are short.
    patterns = {at: scale for at, scale in scaled.items() if scale[1] in PATTERNS}
    inner = {at: scale for at, scale in scaled.items() if at != path} | patterns
    if isinstance(value, list):
        items = [expand(item, item_path(path, position), inner, index, words) for position, item in enumerate(value)]
        return items + [expand(value[0], path, patterns, number, words) for number in range(1, 0 if variant else size)]

    def entry(key, scales, number):
        name = key.removesuffix("*")
        return substitute(name, number, words), expand(value[key], (*path, name), scales, number, words)

    result = dict(entry(key, inner, index) for key in value)
    if variant in METADATA_LISTS:
        result[variant] = result.get(variant, []) + METADATA_LISTS[variant](size, words)
    elif variant:
        field, prefix = ("labels", "") if variant == "labels" else ("annotations", f"{variant}/")
        filler = {f"{prefix}k{number}": "x" * max(1, 40 - len(prefix)) for number in range(size * MAP_ENTRIES)}
        result[field] = result.get(field, {}) | filler
    else:
        result.update(entry(next(iter(value)), patterns, number) for number in range(1, size * MAP_ENTRIES))
    return result


def expand_text(text, size, variant, index, words):
    if text == "NUMBER":
        return 8080 + index
    if "PATTERN" in text:
        return substitute(text, index, words).replace("PATTERN", PATTERNS[variant](size) if size else "a?")
    if not size:
        return substitute(text, index, words).removesuffix(",")
    count = max(2, size * TEXT_BYTES // len(substitute(text, 49_999, words)))
    is_constant = substitute(text, 0, words) == substitute(text, 1, words)
    repeated = substitute(text, 0, words) * count if is_constant else "".join(substitute(text, number, words) for number in range(count))
    return repeated.removesuffix(",")


def substitute(text, index, words):
    text = text.replace("#", str(index)).replace("ADDRESS", f"10.8.{index // 250}.{index % 250 + 1}")
    for word, replacement in words.items():
        text = text.replace(word, replacement)
    return text
