"""The manifests folder: the files of ../packaged, one Addon for each file, and the marks that wrangler leaves on objects (pkg/deploy)."""

import base64
import gzip
import hashlib

import yaml

from .client import Refusal
from .settings import DATA, DNS, DOMAIN, PROGRAMS, SERVER, compact, write

MANIFESTS = SERVER / "manifests"
ADDONS = "/apis/k3s.cattle.io/v1/namespaces/kube-system/addons"
MARK = "objectset.rio.cattle.io"
VARIABLES = {"CLUSTER_DNS": DNS, "CLUSTER_DOMAIN": DOMAIN, "DEFAULT_LOCAL_STORAGE_PATH": f"{DATA}/storage"}


def stage(disabled):
    for source in (PROGRAMS / "manifests").rglob("*.yaml"):
        name, text = source.relative_to(PROGRAMS / "manifests"), source.read_text()
        for variable, value in VARIABLES.items():
            text = text.replace(f"%{{{variable}}}%", value)
        if name.parts[0].removesuffix(".yaml") not in disabled:
            write(MANIFESTS / name, text)


def apply(api, item, owner_kind, owner_namespace, owner_name):
    owner = {"id": "", "owner-gvk": owner_kind, "owner-name": owner_name, "owner-namespace": owner_namespace}
    metadata = item["metadata"]
    # The maps are replaced, because a YAML alias may share them with a selector or a template.
    digest = hashlib.sha1("".join(owner.values()).encode()).hexdigest()
    metadata["labels"] = metadata.get("labels", {}) | {f"{MARK}/hash": digest}
    metadata["annotations"] = metadata.get("annotations", {}) | {f"{MARK}/{key}": value for key, value in owner.items()}
    applied = base64.b64encode(gzip.compress(compact(item).encode(), mtime=0)).decode().rstrip("=")
    metadata["annotations"][f"{MARK}/applied"] = applied
    collection = api.collection(item)
    stored = api.find(f"{collection}/{metadata['name']}")
    if not stored:
        api.post(collection, item)
    elif stored["metadata"].get("annotations", {}).get(f"{MARK}/applied") != applied:
        api.patch(f"{collection}/{metadata['name']}", **item)


def group_version_kind(item):
    return f"{'' if '/' in item['apiVersion'] else '/'}{item['apiVersion']}, Kind={item['kind']}"


class Deployer:
    """Applies each file once after a start and after each change. Unlike k3s, it never deletes an object."""

    def __init__(self, api):
        self.api, self.checksums = api, {}

    def deploy_all(self):
        refusals = []
        for path in sorted(MANIFESTS.rglob("[!.]*.yaml")):
            try:
                self.deploy(path)
            except Refusal as refusal:
                refusals.append(refusal)
        if refusals:
            raise refusals[0]

    def deploy(self, path):
        content, name = path.read_bytes(), path.name.split(".")[0]
        checksum = hashlib.sha256(content).hexdigest()
        if self.checksums.get(path) == checksum:
            return
        if not self.api.find(f"{ADDONS}/{name}"):
            self.api.post(ADDONS, {"apiVersion": "k3s.cattle.io/v1", "kind": "Addon", "metadata": {"name": name}, "spec": {}})
        items = list(filter(None, yaml.load_all(content, yaml.CSafeLoader)))
        for item in items:
            apply(self.api, item, "k3s.cattle.io/v1, Kind=Addon", "kube-system", name)
        annotations = {"addon.k3s.cattle.io/gvks": ";".join(dict.fromkeys(map(group_version_kind, items)))}
        self.api.patch(f"{ADDONS}/{name}", metadata={"annotations": annotations}, spec={"source": str(path), "checksum": checksum})
        self.checksums[path] = checksum
