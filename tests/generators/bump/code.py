"""Names the changed declarations in the Go code that Coracle follows by hand."""

import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from upstream import locate

# Paths below k8s.io.
FOLLOWED = {
    "Defaults: src/base/schema/defaults.txt, src/base/schema/default.rs": (
        "kubernetes/pkg/apis/*/v[0-9]/defaults.go",
        "apiextensions-apiserver/pkg/apis/apiextensions/v1/defaults.go",
        "kube-aggregator/pkg/apis/apiregistration/v1/defaults.go",
    ),
    "Validation: src/api/strategy": (
        "kubernetes/pkg/apis/*/validation/*.go",
        "apimachinery/pkg/api/validation/*.go",
        "apimachinery/pkg/apis/meta/v1/validation/*.go",
        "apimachinery/pkg/util/validation/*.go",
        "apiextensions-apiserver/pkg/apis/apiextensions/validation/*.go",
    ),
    "Declarative validation: src/api/strategy": ("kubernetes/pkg/apis/*/v[0-9]/zz_generated.validations.go",),
    "Strategies, dropped fields and warnings: src/api/strategy": ("kubernetes/pkg/registry/*/*/strategy.go", "kubernetes/pkg/api/*/*.go"),
    "Selectable fields and conversions: src/api/apiserver/kinds/rows.rs": ("kubernetes/pkg/apis/*/v[0-9]/conversion.go",),
    "Printers and columns: src/api/apiserver/table": ("kubernetes/pkg/printers/internalversion/printers.go",),
    "Admission, quota and Pod Security: src/api/admission": (
        "kubernetes/plugin/pkg/admission/**/admission.go",
        "kubernetes/pkg/quota/v1/evaluator/core/*.go",
        "pod-security-admission/policy/check_*.go",
    ),
    "Node authorizer: src/api/auth": ("kubernetes/plugin/pkg/auth/authorizer/node/node_authorizer.go",),
    "CEL functions": ("apiserver/pkg/cel/library/*.go",),
    "Default flow schemas and priority levels": ("apiserver/pkg/apis/flowcontrol/bootstrap/default.go",),
}


def declarations(source: str) -> dict[str, list[str]]:
    """The text of the top-level declarations by name, without comments and layout. Methods of the same name are one entry."""
    found: dict[str, list[str]] = {}
    source = re.sub(r"^\s*//.*\n| // [^\"\n]*$", "", source, flags=re.M)
    for text in re.split(r"^(?=(?:func|var|const|type) )", source, flags=re.M)[1:]:
        name = re.match(r"(?:func \(.*?\)|\w+) (\w+)", text)
        found.setdefault(name[1] if name else text.split()[0] + "(...)", []).append("".join(text.split()))
    return found


def files(pattern: str, version: str) -> dict[str, str]:
    module, _, rest = pattern.partition("/")
    root = locate(module, version)
    return {f"{module}/{file.relative_to(root)}": file.read_text() for file in root.glob(rest) if not file.name.endswith("_test.go")}


def compare(patterns: Iterable[str], old: str, new: str) -> Iterator[str]:
    for pattern in patterns:
        old_files, new_files = files(pattern, old), files(pattern, new)
        if not new_files:
            yield f"{pattern} matches no file: find its successor, and name it in tests/generators/bump/code.py"
            continue
        for path in sorted(old_files | new_files):
            before, after = declarations(old_files.get(path, "")), declarations(new_files.get(path, ""))
            changes = {
                "new": [name for name in after if name not in before],
                "changed": [name for name in after if before.get(name, after[name]) != after[name]],
                "removed": [name for name in before if name not in after],
            }
            if before != after and not (before and after):
                yield f"{path}: {'new' if after else 'removed'} file"
            elif before != after:
                yield f"{path}: " + "; ".join(f"{change} {', '.join(names)}" for change, names in changes.items() if names)


SECTIONS: dict[str, Callable[[str, str], Iterable[str]]] = {title: partial(compare, patterns) for title, patterns in FOLLOWED.items()}
