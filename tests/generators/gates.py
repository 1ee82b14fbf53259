#!/usr/bin/env -S python3 -B
"""Rewrites the rows of tests/gates.txt for the version in src/base/apimachinery/kubernetes-version, from upstream's list of feature gates.

    KUBERNETES_CHECKOUT=DIR python3 -B tests/generators/gates.py

Verdicts are kept. A gate that is newly on gets the verdict `undecided`, which fails the table's test.
"""
import re
import sys
from dataclasses import dataclass

from upstream import ROOT, current_version, locate, major_minor

TABLE = ROOT / "tests/gates.txt"
UPSTREAM_LIST = "kubernetes/test/compatibility_lifecycle/reference/versioned_feature_list.yaml"
UNDECIDED = "undecided"


@dataclass(frozen=True)
class Gate:
    """A feature gate in one version. `stage` is Alpha, Beta, GA or Deprecated."""

    default: bool
    stage: str
    locked: bool


def gates(version: str) -> dict[str, Gate]:
    """All gates of a version given as upstream's tag, on or off, by name."""
    major, minor = major_minor(version)
    found = {}
    for entry in locate(UPSTREAM_LIST, version).read_text().split("\n- name: ")[1:]:
        heading, *specs = entry.split("\n  - ")
        # Specs are in ascending order, so the last one that applies remains.
        for text in specs:
            spec = dict(re.findall(r'(\w+): "?([\w.]+)', text))
            # By default, upstream stays compatible with the previous minor version.
            is_compatible = major_minor(spec.get("minCompatibilityVersion", "0.0")) <= (major, minor - 1)
            if is_compatible and major_minor(spec["version"]) <= (major, minor):
                found[heading.split()[0]] = Gate(spec["default"] == "true", spec["preRelease"], spec["lockToDefault"] == "true")
    if not found:
        sys.exit(f"{UPSTREAM_LIST} of {version}: no gates found; its format may have changed")
    return found


def main() -> None:
    version = current_version()
    enabled = {name: gate for name, gate in gates(version).items() if gate.default}
    lines = TABLE.read_text().splitlines()
    comments = [line for line in lines if line.startswith("#")]
    rows = (line.split(maxsplit=3) for line in lines if line and not line.startswith(("#", "Kubernetes ")))
    verdicts = {name: verdict for name, _stage, *verdict in rows}

    table = [*comments, "", f"Kubernetes {version}, {len(enabled)} gates", ""]
    width = max(map(len, enabled))
    for name, gate in sorted(enabled.items()):
        verdict, *evidence = verdicts.get(name) or [UNDECIDED]
        table.append(f"{name:{width}}  {gate.stage:10}  {verdict:10}  {''.join(evidence)}".rstrip())
        if verdict == UNDECIDED:
            print(f"{name}: {UNDECIDED}")
    for name in sorted(verdicts.keys() - enabled.keys()):
        print(f"{name}: row removed, because the gate is off or gone")
    TABLE.write_text("\n".join(table) + "\n")


if __name__ == "__main__":
    main()
