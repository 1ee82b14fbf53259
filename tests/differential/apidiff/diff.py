"""The structural differences of two JSON values."""
import re


def differences(theirs, ours, path=""):
    """Yields (path, upstream's value, our value) for each difference. An absent value is None."""
    if isinstance(theirs, dict) and isinstance(ours, dict):
        for key in theirs | ours:
            if theirs.get(key) != ours.get(key):
                # The keys of list items in managed fields would give each item a class of its own.
                step = re.sub(r"^([kv]):.*", r"\1:…", key)
                yield from differences(theirs.get(key), ours.get(key), f"{path}.{step}")
    elif isinstance(theirs, list) and isinstance(ours, list):
        yield from list_differences(theirs, ours, path)
    elif theirs != ours or type(theirs) is not type(ours):
        yield path, theirs, ours


def list_differences(theirs, ours, path):
    keyed = by_identity(theirs), by_identity(ours)
    if all(keyed):
        yield from keyed_differences(*keyed, path)
    elif all(isinstance(item, str) for item in theirs + ours):
        missing, extra = only_in(theirs, ours), only_in(ours, theirs)
        if theirs != ours:
            yield path + ("[]" if missing or extra else "[] order"), missing or theirs, extra or ours
    elif len(theirs) == len(ours):
        for pair in zip(theirs, ours, strict=True):
            yield from differences(*pair, path + "[]")
    else:
        yield path + "[] length", theirs, ours


def keyed_differences(theirs, ours, path):
    for key in theirs | ours:
        yield from differences(theirs.get(key), ours.get(key), path + "[]")
    is_reordered = [key for key in theirs if key in ours] != [key for key in ours if key in theirs]
    # Managed fields are sorted by a time in whole seconds.
    if is_reordered and not path.endswith("managedFields"):
        yield path + "[] order", list(theirs), list(ours)


def by_identity(items):
    """The items by their identities, or None unless each has one of its own."""
    keyed = {identity(item): item for item in items}
    return keyed if len(keyed) == len(items) and None not in keyed else None


def identity(item):
    if not isinstance(item, dict):
        return None
    if "manager" in item:
        return item["manager"], item.get("operation"), item.get("subresource", "")
    return next((item[key] for key in ("name", "key", "type", "mountPath", "port", "ip") if isinstance(item.get(key), str)), None)


def only_in(items, others):
    return [item for item in items if item not in others]
