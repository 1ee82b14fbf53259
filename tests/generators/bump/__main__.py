"""Usage: python3 -m bump [OLD NEW]"""

import sys
from collections.abc import Callable, Iterable
from functools import partial

from upstream import ROOT, VERSION_FILE, current_version, sources

from . import StepError, api, checkout, code, conformance, modules, run

GENERATORS = ("schema/generate.py", "schema/generate_texts.py", "gates.py")

# A step returns the items that it adds to the list, if any.
Step = tuple[str, Callable[[], Iterable[str] | None]]


def generate(script: str) -> None:
    run(sys.executable, "-B", f"tests/generators/{script}")


def request_table() -> None:
    table = run("bash", "-c", ". ./go.sh && go_quick run ../generators/request_table.go", cwd=ROOT / "tests/conformance")
    (ROOT / "src/api/apiserver/routing/request_table.txt").write_text(table)


def tables(new: str) -> list[Step]:
    return [
        *((f"Table of tests/generators/{script}", partial(generate, script)) for script in GENERATORS),
        ("Table of tests/generators/request_table.go", request_table),
        ("Lists of conformance tests", partial(conformance.update_lists, new)),
    ]


def go_modules(new: str) -> list[Step]:
    return [
        ("Imports of tests/conformance/conformance_test.go", partial(conformance.update_imports, new)),
        *((f"Go module {path}", partial(modules.update, path, new)) for path in modules.followers(new)),
    ]


def comparisons(old: str, new: str) -> list[Step]:
    sections = api.SECTIONS | code.SECTIONS | conformance.SECTIONS | checkout.SECTIONS
    return [(title, partial(compare, old, new)) for title, compare in sections.items()]


def perform(title: str, step: Callable[[], Iterable[str] | None]) -> bool:
    """Prints the step's section of the list, and returns whether the step succeeded."""
    print(f"== {title}", file=sys.stderr)
    items, succeeded = [], True
    try:
        for item in step() or ():
            items.append(item)
    # Upstream can move or reformat any file, and the other generators exit on errors.
    except (Exception, SystemExit) as error:
        items.append(str(error) if isinstance(error, StepError | SystemExit | OSError) else repr(error))
        succeeded = False
    if items:
        print(f"\n## {title if succeeded else f'FAILED: {title}'}", *(f"- {item}" for item in items), sep="\n", flush=True)
    return succeeded


def main(versions: list[str]) -> int:
    old, new = versions or [current_version()] * 2
    try:
        for version in (old, new):
            sources(version)
    except SystemExit as error:
        print(error, file=sys.stderr)
        return 2
    VERSION_FILE.write_text(f"{new}\n")
    print(f"# Kubernetes {new}" if old == new else f"# From Kubernetes {old} to {new}")
    steps = (go_modules(new) if versions else []) + tables(new) + (comparisons(old, new) if old != new else [])
    failures = sum(not perform(*step) for step in steps)
    print(f"{len(steps) - failures} steps succeeded, {failures} failed", file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit("interrupted; repeat the command to finish")
