"""Rewrites the go.mod files that follow the Kubernetes version."""

import re
from collections.abc import Iterator

from upstream import ROOT, locate, major_minor, module_version

from . import StepError, run

# A requirement, or a replacement of a module by another version of itself.
DEPENDENCY = re.compile(r"^(?P<head>(?:\t|require |replace )(?P<path>\S+)(?P<pin> => (?P=path))?) (?P<version>v\S+)(?P<tail>.*\n)", re.M)
CONTROLLER_RUNTIME = "sigs.k8s.io/controller-runtime"
# Its v0.N is made for Kubernetes 1.(N+12).
CONTROLLER_RUNTIME_OFFSET = 12
# Modules that take all versions from another one, so that both use the same compiled packages. The other one sorts first.
SAME_VERSIONS = {
    f"tests/{folder}/go.mod": "tests/conformance/go.mod" for folder in ("conformance/images/coredns", "controller-runtime", "flanneld")
}


def upstream_manifest(version: str) -> str:
    return locate("kubernetes/go.mod", version).read_text()


def own_modules(version: str) -> dict[str, str]:
    """The modules that are published with a Kubernetes version, and their versions."""
    staging = re.findall(r"^\tk8s\.io/(\S+) => \./staging/", upstream_manifest(version), re.M)
    return {f"k8s.io/{name}": module_version(name, version) for name in ("kubernetes", *staging)}


def followers(version: str) -> list[str]:
    """The go.mod files that name one of these modules other than as an indirect requirement, and those of SAME_VERSIONS."""
    own = own_modules(version)
    return [
        path
        for path in run("git", "ls-files", "*/go.mod").split()
        if path in SAME_VERSIONS
        or any(line["path"] in own and "indirect" not in line["tail"] for line in DEPENDENCY.finditer((ROOT / path).read_text()))
    ]


def rewrite(text: str, version: str, others: dict[str, str]) -> str:
    upstream, own = upstream_manifest(version), own_modules(version)
    libraries = {line["path"]: line["version"] for line in DEPENDENCY.finditer(upstream)}

    def update_line(line: re.Match[str]) -> str:
        path = line["path"]
        # Replacements hold libraries at upstream's versions. Requirements of libraries are left to `go mod tidy`.
        wanted = own.get(path) or others.get(path) or (libraries.get(path) if line["pin"] else line["version"])
        return f"{line['head']} {wanted}{line['tail']}" if wanted else ""

    text = DEPENDENCY.sub(update_line, text)
    # k8s.io/kubernetes requires its staging modules at v0.0.0, so whoever requires it must replace them all.
    if "k8s.io/kubernetes v" in text:
        missing = [path for path in own if path != "k8s.io/kubernetes" and f"\t{path} => " not in text]
        text = text.replace("replace (\n", "replace (\n" + "".join(f"\t{path} => {path} {own[path]}\n" for path in missing), 1)
    if godebug := re.search(r"^godebug default=.*", upstream, re.M):
        text = re.sub(r"^godebug default=.*", godebug[0], text, flags=re.M)
    return text


def update(path: str, version: str) -> Iterator[str]:
    file, others = ROOT / path, {}
    text = file.read_text()
    if model := SAME_VERSIONS.get(path):
        others = {line["path"]: line["version"] for line in DEPENDENCY.finditer((ROOT / model).read_text())}
    if present := [line["version"] for line in DEPENDENCY.finditer(text) if line["path"] == CONTROLLER_RUNTIME]:
        query = f"{CONTROLLER_RUNTIME}@v0.{major_minor(version)[1] - CONTROLLER_RUNTIME_OFFSET}"
        try:
            others[CONTROLLER_RUNTIME] = run("go", "list", "-C", "/", "-m", "-f", "{{.Version}}", query).strip()
        except StepError:
            others[CONTROLLER_RUNTIME] = present[-1]
            yield f"{query} was not found; check that {present[-1]} compiles with these client libraries"
    file.write_text(rewrite(text, version, others))
    run("go", "mod", "tidy", cwd=file.parent)
