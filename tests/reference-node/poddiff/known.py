"""The differences of known.yaml, which do not fail a comparison."""
import dataclasses
import pathlib
import re

import yaml

# A class, a key, the reference's value and ours; then the pods with their containers or commands.
Differences = dict[tuple[str, str, str | None, str | None], list[tuple[str, str]]]


@dataclasses.dataclass(frozen=True)
class Known:
    """One entry. All fields but the reason are regular expressions."""

    reason: str
    pods: str
    keys: str
    reference: str = ".*"
    coracle: str = ".*"

    def covers(self, pod: str, kind: str, key: str, reference: str | None, ours: str | None) -> bool:
        pairs = [(self.pods, pod), (self.keys, f"{kind} {key}"), (self.reference, reference), (self.coracle, ours)]
        return all(re.fullmatch(pattern, "(absent)" if text is None else text, re.DOTALL) for pattern, text in pairs)


def load(path: pathlib.Path) -> list[Known]:
    return [Known(**entry) for entry in yaml.safe_load(path.read_text())]


def unknown(found: Differences, entries: list[Known]) -> Differences:
    """Those that no entry covers."""
    left = {difference: [place for place in places if not any(entry.covers(place[0], *difference) for entry in entries)]
            for difference, places in found.items()}
    return {difference: places for difference, places in left.items() if places}
