"""The differences that known.yaml lists. Its header describes the format."""
import re
from dataclasses import dataclass
from pathlib import Path

import yaml

FILE = Path(__file__).parents[1] / "known.yaml"
FIELDS = {"class", "kind", "request", "upstream", "ours"}


@dataclass(frozen=True)
class Entry:
    reason: str
    patterns: dict[str, re.Pattern[str]]

    def explains(self, difference: dict[str, str]) -> bool:
        return all(pattern.fullmatch(difference[field]) for field, pattern in self.patterns.items())


def load() -> list[Entry]:
    entries = []
    for fields in yaml.safe_load(FILE.read_text()):
        reason = fields.pop("reason", None)
        if not reason or "class" not in fields or not fields.keys() <= FIELDS:
            raise SystemExit(f"{FILE}: an entry has {sorted(fields)}; it needs a reason and a class, and may have {sorted(FIELDS)}")
        entries.append(Entry(reason, {field: re.compile(str(text), re.S) for field, text in fields.items()}))
    return entries
