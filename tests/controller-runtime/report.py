"""Compares the results of `run` with known-failures.txt. Usage: report.py DIR PACKAGE..."""

import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

KNOWN = Path(__file__).with_name("known-failures.txt")

# The name of a test, and whether it passed.
Result = tuple[str, bool]


def known_failures() -> set[str]:
    names = set()
    for paragraph in KNOWN.read_text().split("\n\n"):
        if not paragraph.startswith("#"):
            sys.exit(f"{KNOWN}: no comment gives the reason for: {paragraph}")
        names.update(line for line in paragraph.splitlines() if not line.startswith("#"))
    return names


def ginkgo_results(report: Path) -> Iterator[Result]:
    for suite in json.loads(report.read_text()):
        yield from ((reason, False) for reason in suite["SpecialSuiteFailureReasons"] or [])
        for spec in suite["SpecReports"] or []:
            name = " ".join([*(spec["ContainerHierarchyTexts"] or []), spec["LeafNodeText"] or spec["LeafNodeType"]])
            passed = spec["State"] == "passed"
            # Setup and teardown count only if they fail.
            if spec["State"] not in ("skipped", "pending") and (spec["LeafNodeType"] == "It" or not passed):
                yield " ".join(name.split()), passed


def plain_results(log: str) -> Iterator[Result]:
    """Go's own tests, except the one that runs ginkgo and those that only repeat the outcome of their subtests."""
    outcomes = {name: outcome for outcome, name in re.findall(r"--- (PASS|FAIL): (\S+)", log)}
    wrapper = re.findall(r"=== RUN +(\S+)", log.partition("Running Suite:")[0])[-1:]
    for name, outcome in outcomes.items():
        if name not in wrapper and not any(other.startswith(f"{name}/") and outcomes[other] == outcome for other in outcomes):
            yield name, outcome == "PASS"


def results(folder: Path) -> list[Result]:
    log, report = (folder / "log").read_text(errors="replace"), folder / "ginkgo.json"
    if not report.exists() or not re.search(r"^(PASS|FAIL)$", log, re.M):
        return [(f"the suite did not finish; see {folder}/log", False)]
    return [*ginkgo_results(report), *plain_results(log)]


def main(out: str, *packages: str) -> int:
    known = {name for name in known_failures() if name.partition(": ")[0] in packages}
    tests = [(f"{package}: {name}", passed) for package in packages for name, passed in results(Path(out, package))]
    failed = {name for name, passed in tests if not passed}
    faults = [*sorted(failed - known), *(f"{name} is in {KNOWN.name}, but did not fail" for name in sorted(known - failed))]
    for fault in faults:
        print(f"FAILED {fault}")
    counts = Counter("passed" if passed else "known" for name, passed in tests if passed or name in known)
    print(f"{counts['known']} known failures\n{counts['passed']} passed, {len(faults)} failed")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
