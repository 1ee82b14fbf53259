"""Follows upstream's conformance tests: their names, their packages and their images."""

import functools
import re
from collections.abc import Callable, Iterable, Iterator

from upstream import ROOT, locate

from . import read_yaml

KIT = ROOT / "tests/conformance"
# The rung and feature of a new test in groups.tsv.
UNCLASSIFIED = "7\tunclassified\t"


@functools.cache
def tests(version: str) -> dict[str, str]:
    """The file of each test, by the test's name."""
    return {test["codename"]: test["file"] for test in read_yaml(locate("kubernetes/test/conformance/testdata/conformance.yaml", version))}


def untagged(name: str) -> str:
    return " ".join(re.sub(r"\[[^]]*\]", " ", name).split())


def successors(old: Iterable[str], new: Iterable[str]) -> dict[str, str]:
    """The new name of each test that remains. A name that differs in more than its tags is another test."""
    before, after = set(old), set(new)
    found = {name: name for name in before & after}
    added = {untagged(name): name for name in sorted(after - before)}
    return found | {name: added.pop(untagged(name)) for name in sorted(before - after) if untagged(name) in added}


def update_lists(version: str) -> None:
    """Renames and removes tests in place, and appends the new ones."""
    for file, prefix in ((KIT / "names.txt", ""), (KIT / "groups.tsv", UNCLASSIFIED)):
        rows = [line.rpartition("\t") for line in file.read_text().splitlines()]
        names = successors((name for *_, name in rows), tests(version))
        lines = [head + tab + names.get(name, name) for head, tab, name in rows if name in names or (head + name).startswith("#")]
        lines += [prefix + name for name in sorted(tests(version).keys() - names.values())]
        file.write_text("\n".join(lines) + "\n")


def update_imports(version: str) -> Iterator[str]:
    """Removes the suites that upstream no longer has, because `go mod tidy` fails on them."""
    file = KIT / "conformance_test.go"
    text = file.read_text()
    for line, package in re.findall(r'^(\t_ "k8s\.io/(.*)"\n)', text, re.M):
        if all(path.name.endswith("_test.go") for path in locate(package, version).glob("*.go")):
            text = text.replace(line, "")
            yield f"removed the import of k8s.io/{package}; see whether test/e2e/e2e_test.go has a successor"
    file.write_text(text)
    for suite in sorted({"/".join(path.split("/")[:3]) for path in tests(version).values()}):
        if f'"k8s.io/kubernetes/{suite}"' not in text:
            yield f"import k8s.io/kubernetes/{suite}, which has conformance tests"


def compare_tests(old: str, new: str) -> Iterator[str]:
    names = successors(tests(old), tests(new))
    added, removed = sorted(tests(new).keys() - names.values()), sorted(tests(old).keys() - names.keys())
    renamed = sum(before != after for before, after in names.items())
    yield f"{len(tests(new))} tests, {len(tests(old))} before: {len(added)} new, {len(removed)} removed, {renamed} with other tags"
    yield from (f"new: {name}" for name in added)
    yield from (f"removed: {name}" for name in removed)


def images(version: str) -> dict[str, str]:
    text = locate("kubernetes/test/utils/image/manifest.go", version).read_text()
    return {key: f"{name}:{tag}" for key, name, tag in re.findall(r'configs\[(\w+)\] = Config\{[\w.]+, "(.*?)", "(.*?)"\}', text)}


def compare_images(old: str, new: str) -> Iterator[str]:
    before, after = images(old), images(new)
    recipes = "".join(file.read_text() for file in KIT.glob("images/*.py"))
    for key in sorted(before | after):
        if key not in before:
            yield f"new: {after[key]}; build it if a test runs it"
        elif before[key] != after.get(key) and re.search(rf'["}}]{re.escape(before[key].partition(":")[0])}[:"]', recipes):
            yield f"{before[key]} -> {after.get(key, 'removed')}"


SECTIONS: dict[str, Callable[[str, str], Iterable[str]]] = {
    "Conformance tests: give the new ones a section in tests/conformance/names.txt and a rung in groups.tsv": compare_tests,
    "Test images: tests/conformance/images/*.py follows the tags by itself": compare_images,
}
