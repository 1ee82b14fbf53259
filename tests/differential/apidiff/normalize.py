"""Masks what differs between any two clusters: uids, times, revisions, addresses and generated names."""
import functools
import re
import time

from .diff import identity

UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")
# A run may pass midnight.
DAYS = "|".join(time.strftime("%Y-%m-%d", time.gmtime(time.time() + offset)) for offset in (0, 86400))
CURRENT_TIME = re.compile(rf"({DAYS})T\d\d:\d\d:\d\d(\.\d+)?Z")
SERVICE_ADDRESS = re.compile(r"\b10\.(4|14)3\.\d+\.\d+\b")
RANDOM = re.compile(
    r"(?<=kube-api-access-)[a-z0-9]{5}\b|(?<=in record \()\d+|(?<=current: )\d+|(?<=X509SHA256=)\w+"
    r'|(?<=resourceVersion: ")\d+|(?<=:kube-apiserver-serving:)[0-9a-f]{24}'
)
# An object quoted in a message, where the order of fields is arbitrary.
QUOTED_OBJECT = re.compile(r'"\{\\"(?:[^"\\]|\\.)*"|(?<=in \')\{.*\}')
# Generated names use only these letters and digits.
GENERATED_SUFFIX = re.compile(r'(?<=[-/="])[bcdfghjklmnpqrstvwxz2456789]{5,10}(?=[-" ]|$)', re.MULTILINE)
AGE = re.compile(r"\b(\d+[smhd]){1,2}\b")
NODE_PORT = re.compile(r"\b3[0-2]\d{3}(?=/)")
# Field paths whose values depend on how a server was installed.
INSTALLATION_PATHS = re.compile(
    r"ca\.crt|username$|serverAddress$|jwks_uri|signing_alg|^\.(git|go|build|compiler|platform)|metadata\.continue"
    r"|^ClusterTrustBundle\.spec\.trustBundle|(Endpoints|EndpointSlice|Service)\S*\.(addresses|port|targetPort)"
)
TEXT_MASKS = ((UUID, "UID"), (CURRENT_TIME, "TIME"), (SERVICE_ADDRESS, "IP"), (RANDOM, "RANDOM"), (QUOTED_OBJECT, "OBJECT"))
METADATA_MASKS = {"uid": "UID", "resourceVersion": "REVISION", "creationTimestamp": "TIME", "deletionTimestamp": "TIME"}

CONTROLLER_MANAGERS = re.compile(r"controller|scheduler|kube-apiserver|^unknown$")
CONTROLLER_FIELDS = ("claimRef", "podCIDR", "podCIDRs", "taints")
CONTROLLER_ANNOTATIONS = ("deployment.kubernetes.io/revision", "pv.kubernetes.io/", "node.alpha.kubernetes.io/")


def normalize(value, live=False, parent=""):
    """With `live`, also drops what controllers write at unpredictable times. `parent` is the key that holds the value."""
    if isinstance(value, dict):
        return dict(normalize_fields(value, live, parent))
    if isinstance(value, list):
        items = [normalize(item, live, parent) for item in value]
        return [NODE_PORT.sub("PORT", AGE.sub("AGE", item)) if parent == "cells" and isinstance(item, str) else item for item in items]
    return mask(value) if isinstance(value, str) else value


@functools.lru_cache(maxsize=10_000)
def mask(text):
    for pattern, replacement in TEXT_MASKS:
        text = pattern.sub(replacement, text)
    return text


def normalize_fields(fields, live, parent):
    for key, value in fields.items():
        # Managed fields name an owner by its uid, and a volume by its generated name.
        if key.startswith("k:"):
            key = mask(key)
        if (parent == "metadata" or key == "resourceVersion") and key in METADATA_MASKS and value:
            yield key, METADATA_MASKS[key]
        elif key == "name" and parent == "metadata" and fields.get("generateName") and isinstance(value, str):
            yield key, GENERATED_SUFFIX.sub("HASH", mask(value))
        elif key in ("nodePort", "healthCheckNodePort") and value:
            yield key, "PORT"
        elif key == "managedFields" and isinstance(value, list):
            yield key, [normalize(entry) for entry in value if not (live and (is_of_controller(entry) or is_transient(entry, value)))]
        elif live and (key == "status" and isinstance(value, dict) or key in CONTROLLER_FIELDS):
            continue
        elif live and key == "annotations" and isinstance(value, dict):
            if others := {name: text for name, text in value.items() if not name.startswith(CONTROLLER_ANNOTATIONS)}:
                yield key, normalize(others)
        else:
            yield key, normalize(value, live, key)


def is_transient(entry, entries):
    """A write through `scale` gives an updater a second entry without a time, which lasts only until a controller writes."""
    return "time" not in entry and any(identity(other) == identity(entry) for other in entries if "time" in other)


def is_of_controller(entry):
    return entry.get("subresource") == "status" or CONTROLLER_MANAGERS.search(entry.get("manager", ""))
