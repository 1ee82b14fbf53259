"""Summarizes the results of `run` by feature and lists failures and skips. Writes DIR/passed.txt and DIR/failed.txt.

Usage: report.py DIR. A test that was selected by name and did not pass counts as failed, even if it was skipped.
"""

import json
import sys
from collections import Counter, defaultdict
from pathlib import Path

STATES = ("passed", "failed", "skipped", "not run")
OTHER = ("-", "other")


def read_groups():
    """{test name: (rung, feature)}"""
    lines = Path(__file__).with_name("groups.tsv").read_text().splitlines()
    return {name: (rung, feature) for rung, feature, name in (line.split("\t") for line in lines if not line.startswith("#"))}


def read_results(path):
    """Yields name, state and message of each test in a ginkgo report, and of each failure outside a test."""
    for suite in json.loads(path.read_text()):
        for reason in suite.get("SpecialSuiteFailureReasons") or []:
            yield f"{path.stem} suite", "failed", reason
        for spec in suite.get("SpecReports") or []:
            state, message = spec["State"], spec.get("Failure", {}).get("Message", "")
            name = " ".join([*(spec.get("ContainerHierarchyTexts") or []), spec.get("LeafNodeText", "")]).strip()
            is_test = spec["LeafNodeType"] == "It"
            if state not in ("passed", "skipped", "pending"):
                yield name if is_test else f"{path.stem} suite: {spec['LeafNodeType']}", "failed", message
            elif is_test and state == "passed":
                yield name, state, ""
            # Tests outside the selection are reported as skipped too, but without a message.
            elif is_test and message:
                yield name, "skipped", message


def print_table(results):
    groups, table = read_groups(), defaultdict(Counter)
    for name, (state, _) in results.items():
        table[groups.get(name, OTHER)][state] += 1
    print(f"{'rung':4} {'feature':38}" + "".join(f"{state:>8}" for state in STATES))
    for (rung, feature), counts in sorted(table.items()):
        print(f"{rung:4} {feature:38}" + "".join(f"{counts[state]:8}" for state in STATES))


def main(out):
    selected = set((out / "selected.txt").read_text().splitlines())
    results = dict.fromkeys(selected, ("not run", "the suite has no such test, or ended before it"))
    for path in (out / "parallel.json", out / "serial.json"):
        if path.exists():
            for name, state, message in read_results(path):
                # Names are not unique outside conformance, and a failure must not be overwritten.
                if results.get(name, ("",))[0] != "failed":
                    results[name] = (state, message)
    print_table(results)
    outcomes = {"passed": [], "failed": [], "skipped": []}
    for name, (state, message) in sorted(results.items()):
        outcome = "failed" if name in selected and state != "passed" else state
        outcomes[outcome].append(name)
        if outcome != "passed":
            first_line = message.strip().partition("\n")[0]
            print(f"{'FAIL' if outcome == 'failed' else 'SKIP'} {name}\n     {first_line[:200]}")
    for outcome in ("passed", "failed"):
        (out / f"{outcome}.txt").write_text("".join(f"{name}\n" for name in outcomes[outcome]))
    if not results:
        print("no test matched the selection")
    if outcomes["skipped"]:
        print(f"{len(outcomes['skipped'])} skipped")
    print(f"\n{len(outcomes['passed'])} passed, {len(outcomes['failed'])} failed")
    return 0 if outcomes["passed"] and not outcomes["failed"] else 1


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit(main(Path(sys.argv[1])))
