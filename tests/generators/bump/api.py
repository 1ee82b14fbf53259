"""Compares the lists that upstream publishes or declares: gates, resources, fields, roles, plug-ins and controllers."""

import functools
import itertools
import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from gates import gates
from upstream import locate

from . import StepError, difference, read_yaml

# Upstream serves no alpha or beta version by default.
STABLE = re.compile(r"v\d+")


def compare_gates(old: str, new: str) -> Iterator[str]:
    before, after = gates(old), gates(new)
    was_on, is_on = ({name for name, gate in found.items() if gate.default} for found in (before, after))
    yield f"{len(is_on - was_on)} newly on, {len(is_on)} on in all"
    yield from (f"newly on: {name} ({after[name].stage})" for name in sorted(is_on - was_on))
    yield from (f"now off: {name} ({after[name].stage})" for name in sorted((was_on - is_on) & after.keys()))
    yield from (f"removed, was {'on' if name in was_on else 'off'}: {name}" for name in sorted(before.keys() - after.keys()))


def resources(version: str) -> Iterator[str]:
    for file in locate("kubernetes/api/discovery", version).glob("api*__v*.json"):
        document = json.loads(file.read_text())
        if STABLE.fullmatch(document["groupVersion"].rpartition("/")[2]):
            yield from (f"{document['groupVersion']} {row['name']} ({row['kind']})" for row in document["resources"])


@functools.cache
def stable_types(version: str) -> dict[str, dict[str, Any]]:
    """The fields of each type, by a name such as core/v1.PodSpec."""
    definitions = json.loads(locate("kubernetes/api/openapi-spec/swagger.json", version).read_text())["definitions"]
    types = [(name.split(".")[-3:], schema.get("properties", {})) for name, schema in definitions.items()]
    return {"{}/{}.{}".format(*parts): fields for parts, fields in types if STABLE.fullmatch(parts[1])}


def compare_fields(old: str, new: str) -> Iterator[str]:
    before, after = stable_types(old), stable_types(new)
    kept = before.keys() & after.keys()
    was, now = ({f"{name}.{field}" for name in kept for field in types[name]} for types in (before, after))
    yield f"{len(now - was)} new and {len(was - now)} removed in existing types; {len(after.keys() - kept)} new types"
    yield from difference(was, now)
    yield from (f"removed type: {name}" for name in sorted(before.keys() - kept))


def permissions(version: str) -> dict[str, set[tuple[str, str]]]:
    """The verbs and targets of each role, and the subjects of each binding."""
    found: dict[str, set[tuple[str, str]]] = {}
    for file in locate("kubernetes/plugin/pkg/auth/authorizer/rbac/bootstrappolicy/testdata", version).glob("*s.yaml"):
        for item in [] if "featuregates" in file.name else read_yaml(file)["items"]:
            name = "/".join(filter(None, (item["metadata"].get("namespace"), item["metadata"]["name"])))
            grants = found[f"{item['kind']} {name}"] = {("to", subject["name"]) for subject in item.get("subjects") or []}
            for rule in item.get("rules") or []:
                parts = itertools.product(rule.get("apiGroups", []), rule.get("resources", []), rule.get("resourceNames", [""]))
                targets = [f"{group or 'core'}/{resource} {only}".strip() for group, resource, only in parts]
                grants.update(itertools.product(rule["verbs"], targets + rule.get("nonResourceURLs", [])))
    return found


def compare_roles(old: str, new: str) -> Iterator[str]:
    before, after = permissions(old), permissions(new)
    yield from difference(before, after)
    for name in sorted(before.keys() & after.keys()):
        for change, grants in (("gains", after[name] - before[name]), ("loses", before[name] - after[name])):
            verbs = defaultdict(list)
            for verb, target in sorted(grants):
                verbs[target].append(verb)
            if verbs:
                yield f"{name} {change}: " + "; ".join(f"{','.join(verbs[target])} {target}" for target in sorted(verbs))


def declared(path: str, block: str, entry: str) -> Callable[[str, str], Iterator[str]]:
    """Compares the matches of `entry` within the match of `block` in a Go file."""

    def entries(version: str) -> list[str]:
        text = re.search(block, locate(path, version).read_text(), re.S | re.M)
        if not text or not (found := re.findall(entry, text[0])):
            raise StepError(f"the format of k8s.io/{path} has changed in {version}")
        return found

    return lambda old, new: difference(entries(old), entries(new))


def cel_options(version: str) -> Iterator[str]:
    text = re.sub(r"//.*", "", locate("apiserver/pkg/cel/environment/base.go", version).read_text())
    for minor, body in re.findall(r"IntroducedVersion: +version\.MajorMinor\(1, (\d+)\),(.*?)^\t?\}", text, re.S | re.M):
        until = re.search(r"RemovedVersion: +version\.MajorMinor\(1, (\d+)\)", body)
        for option in re.findall(r"^\t+((?:cel|ext|library)\.\w+\(.*\)|UnversionedLib\(.*\)),$", body, re.M):
            yield f"{option} from 1.{minor}" + (f" until 1.{until[1]}" if until else "")


SECTIONS: dict[str, Callable[[str, str], Iterable[str]]] = {
    "Feature gates: verdicts in tests/gates.txt, dropped fields in src/api/strategy/gated.rs": compare_gates,
    "Resources served by default: src/api/apiserver/kinds/rows.rs": lambda old, new: difference(resources(old), resources(new)),
    "Fields of stable versions: tests/fields.txt, src/api/strategy": compare_fields,
    "Bootstrap roles: src/api/auth/rbac/bootstrap_policy.txt": compare_roles,
    "Admission plug-ins on by default: src/api/admission/plugins.rs": declared(
        "kubernetes/pkg/kubeapiserver/options/plugins.go", r"^func DefaultOffAdmissionPlugins.*?^\}", r"PluginName, +// (\w+)"
    ),
    "Controllers, also those behind gates: src/control/controllers": declared(
        "kubernetes/cmd/kube-controller-manager/names/controller_names.go", r"^const \(.*?^\)", r'= "(.*)"'
    ),
    "Scheduler plug-ins, also those behind gates: src/control/scheduler": declared(
        "kubernetes/pkg/scheduler/apis/config/v1/default_plugins.go", r".*", r"\bnames\.(\w+)"
    ),
    "CEL libraries and options": lambda old, new: difference(cel_options(old), cel_options(new)),
}
