"""Counts requests and differences, and prints them by class."""
import json
import re
import sys
from collections import Counter, defaultdict

from .objects import DRY_RUN_KINDS

LOGGED_LENGTH = 1500


def excerpt(value, length=300):
    if value is None:
        return "(absent)"
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return text if len(text) <= length else text[:length] + "…"


def most_common(kinds, limit):
    listed = ", ".join(f"{kind} {count}" for kind, count in kinds.most_common(limit)) or "none"
    return listed + (f" and {len(kinds) - limit} more kinds" if len(kinds) > limit else "")


def rate(sent, differing):
    return f"{sent} requests, {differing} differ ({100 * differing / max(sent, 1):.1f} %)"


class Tally:
    """The results of one group of requests."""

    def __init__(self):
        self.sent, self.differing = Counter(), Counter()
        self.kinds, self.examples = defaultdict(Counter), {}

    def count(self, category: str, kind: str, example: tuple[str, object, object]) -> None:
        self.kinds[category][kind] += 1
        self.examples.setdefault(category, example)

    def print_classes(self, title, limit):
        print(f"\n## {title}: {len(self.kinds)} classes")
        for category, kinds in sorted(self.kinds.items(), key=lambda item: -item[1].total())[:limit]:
            request, theirs, ours = self.examples[category]
            print(f"\n{kinds.total()} x {category}\n  kinds:    {most_common(kinds, 6)}\n  request:  {request}")
            print(f"  upstream: {excerpt(theirs)}\n  ours:     {excerpt(ours)}")


class Report:
    def __init__(self, log, known):
        self.log, self.main, self.dry_runs = log, Tally(), Tally()
        self.rejected, self.accepted = Counter(), Counter()
        self.known = known
        self.unknown = Tally()

    def add(self, section, request, kind, found):
        """Records one request with its differences."""
        found = list(found)
        tally = self.dry_runs if section in ("objects", "mutations") and kind in DRY_RUN_KINDS else self.main
        tally.sent[section] += 1
        tally.differing[section] += bool(found)
        for category, theirs, ours, place in found:
            where = f"{request} {place}" if place else request
            tally.count(category, kind, (where, theirs, ours))
            fields = {"class": category, "kind": kind, "request": where,
                      "upstream": excerpt(theirs, sys.maxsize), "ours": excerpt(ours, sys.maxsize)}
            is_known = any(entry.explains(fields) for entry in self.known)
            if not is_known:
                self.unknown.count(category, kind, (where, theirs, ours))
            codes = re.match(r"code (\d).*→ (\d)", category)
            if tally is self.main and codes and codes.groups().count("2") == 1:
                (self.rejected if codes[1] == "2" else self.accepted)[kind] += 1
            if self.log:
                entry = {"class": category, "kind": kind, "section": section, "request": where, "known": is_known,
                         "upstream": excerpt(theirs, LOGGED_LENGTH), "ours": excerpt(ours, LOGGED_LENGTH)}
                print(json.dumps(entry, ensure_ascii=False), file=self.log)

    def print(self, limit):
        self.main.print_classes("Differences", limit)
        self.dry_runs.print_classes("Extension kinds, counted separately", limit)
        self.unknown.print_classes("Not in known.yaml", limit)
        print(f"\nrejected here, accepted upstream: {most_common(self.rejected, 99)}")
        print(f"accepted here, rejected upstream: {most_common(self.accepted, 99)}\n")
        for tally, suffix in ((self.main, ""), (self.dry_runs, " of extension kinds")):
            for section, sent in tally.sent.items():
                print(f"{section}{suffix}: {rate(sent, tally.differing[section])}")
        print(rate(self.main.sent.total(), self.main.differing.total()))
