"""Compares the observations of both clusters and prints the differences by class."""
import collections
import re

from .known import Differences

WORDING = {"status message", "event message", "error message"}


def differences(reference, ours, ignored):
    """{(class, key, the reference's value, ours): [(pod, container or command)]}"""
    found = collections.defaultdict(list)
    for name in reference:
        pairs = {key: (reference[name].get(key), ours[name].get(key)) for key in sorted(reference[name].keys() | ours[name].keys())}
        unequal = {key: values for key, values in pairs.items() if values[0] != values[1]}
        diverged = {part for kind, part, _ in unequal if kind == "outcome"}
        for (kind, part, key), values in unequal.items():
            # A different outcome explains the rest of that container and of the pod, and a missing event its text.
            follows = diverged and part in diverged | {""} and kind != "outcome" and not (part and kind == "status message")
            follows = follows or kind == "event message" and None in values
            if kind == "events":
                values = tuple(side[name].get(("event message", part, key)) for side in (reference, ours))
            if not follows and not (ignored and re.search(ignored, f"{kind} {key}")):
                found[kind, key, *values].append((name, part))
    return found


def first_few(words):
    return ", ".join(words[:3]) + (f" and {len(words) - 3} more" if len(words) > 3 else "")


def share(reference, ours, ignored):
    """How many values differ, including the consequences that `differences` omits."""
    unequal = [(key[0], reference[name].get(key) != ours[name].get(key))
               for name in reference for key in reference[name].keys() | ours[name].keys()
               if not (ignored and re.search(ignored, f"{key[0]} {key[2]}"))]
    count = sum(differs for _, differs in unequal)
    wording = sum(differs for kind, differs in unequal if kind in WORDING)
    return f"{len(unequal)} values, {count} differ ({100 * count / max(len(unequal), 1):.2f} %), of which {wording} are messages"


def report(found: Differences, width: int) -> None:
    classes = collections.defaultdict(lambda: collections.defaultdict(list))
    for (kind, key, *values), places in found.items():
        classes[kind][tuple(values), tuple(places)].append(key)
    for kind in sorted(classes, key=lambda kind: (kind != "outcome", kind in WORDING, kind)):
        print(f"== {kind}: {len(classes[kind])}")
        for (values, places), keys in classes[kind].items():
            print(f"{first_few(keys)}  [{first_few(['/'.join(filter(None, place)) for place in places])}]")
            for side, value in zip(("reference", "coracle"), values, strict=True):
                print(f"    {side:9}  {'(absent)' if value is None else repr(value)[:width]}")


def pods_of(found: Differences) -> set[str]:
    return {name for places in found.values() for name, _ in places}


def summarize(found: Differences, unknown: Differences, values_line: str, total: int) -> None:
    beyond_wording = pods_of({difference: places for difference, places in found.items() if difference[0] not in WORDING})
    print(f"\n{len(beyond_wording)} pods differ in more than the wording of a message")
    print(values_line)
    print(f"{total} pods, {len(pods_of(found))} differ, {len(pods_of(unknown))} in ways that known.yaml does not list")
