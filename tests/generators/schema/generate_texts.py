#!/usr/bin/env python3
"""Writes the compressed tables of what clients read word for word, from the sources that generate.py reads. Read them with zcat.

    python3 -B tests/generators/schema/generate_texts.py

All have the format of src/api/strategy/catalog.rs: `=SECTION TEXT`, then `KEY TEXT` lines, with backslash and newline escaped.

  apiserver/openapi/descriptions.txt.gz   a section per type, a key per field. `FIELD+` holds further OpenAPI keywords of a field
                                          (enums) as JSON, `+` those of the type. Sections `?` and `?SUBRESOURCE` hold query
                                          parameters: `NAME TYPE TEXT`.
  apiserver/table/columns.txt.gz          a section per kind, a key per column (blanks are underscores).
  strategy/internal.txt.gz                a section per struct of upstream's internal API version, see strategy/internal.rs.

It also writes controllers/workload/go_types.txt, the Go types of a pod template; see controllers/workload/hash.rs.
"""
import gzip
import json
import os
import re
from pathlib import Path

from generate import META, SRC, current_version, locate, openapi_schemas, source_files

KUBERNETES = "kubernetes/"
STRING = r'"(?:[^"\\]|\\.)*"'
# Groups whose errors show structs, and their storage versions.
GROUPS = dict.fromkeys("core apps authorization batch networking node policy rbac resource storage flowcontrol".split(), "v1")
GROUPS |= {"autoscaling": "v2", "certificates": "v1", "storagemigration": "v1"}
ZEROS = {"string": '""', "bool": "false", "int": "0", "int32": "0", "int64": "0", "types.UID": '""', "types.NodeName": '""',
         "resource.Quantity": '"0"', "intstr.IntOrString": "0"}


# Where autoscaling/v2 has the fields of a metric of autoscaling/v1; {} is `target` or `current`.
METRIC_PATHS = {"target": "describedObject", "metricName": "metric/name", "selector|metricSelector": "metric/selector",
                "(target|current)Value": "{}/value", ".*verageValue": "{}/averageValue", ".*Utilization": "{}/averageUtilization"}


def source(folder, pattern, version=None):
    return "".join(open(name).read() for name in source_files(folder, pattern, version))


def write(path, sections):
    """sections: {name: (text, {key: text})}"""
    def escape(text):
        return text.replace("\\", "\\\\").replace("\n", "\\n")

    lines = []
    for name, (own, entries) in sorted(sections.items()):
        lines.append(f"={name} {escape(own)}" if own else f"={name}")
        lines += [f"{key} {escape(text)}" for key, text in entries.items() if text]
    with open(os.path.join(SRC, path), "wb") as f:
        f.write(gzip.compress(("\n".join(lines) + "\n").encode(), 9, mtime=0))


def enums():
    """{(GROUP_VERSION_Type, field): (description, values)}. The published documents leave enums out; a running server has them."""
    found = {}
    text = source(KUBERNETES + "pkg/generated/openapi", "zz_generated.openapi.go")
    for name, body in re.findall(r"^func schema_(?:k8sio_api|pkg_apis)_(\w+)\((.*?)^\}", text, re.S | re.M):
        for field, schema in re.findall(r'^\t{5}"(\w+)": \{\n(.*?)^\t{5}\}', body, re.S | re.M):
            if values := re.search(r"Enum: +\[\]interface\{\}\{(.*)\},", schema):
                description = re.search(f"Description: ({STRING})", schema)
                found[name, field] = description and json.loads(description[1]), json.loads(f"[{values[1]}]")
    return found


def descriptions(schemas):
    sections, known = {}, enums()
    swagger = json.load(open(locate(KUBERNETES + "api/openapi-spec/swagger.json")))["definitions"]
    for name, schema in schemas.items():
        entries = {}
        for field, p in sorted(schema.get("properties", {}).items()):
            entries[field], values = known.get(("_".join(name.split(".")[-3:]), field), (p.get("description"), None))
            more = {k: v for k, v in p.items() if k == "x-kubernetes-map-type"}
            if values:
                inner = next((k for k in ("items", "additionalProperties") if k in p), None)
                more |= {inner: {"enum": values}} if inner else {"enum": values}
            entries[field + "+"] = more and json.dumps(more)
        more = {k: v for k, v in schema.items() if k == "x-kubernetes-unions"}
        # The table has no kinds for the types that belong to every group, and only OpenAPI v2 lists all of them.
        if name in (META + ".DeleteOptions", META + ".WatchEvent"):
            more["x-kubernetes-group-version-kind"] = swagger[name]["x-kubernetes-group-version-kind"]
        sections[name] = schema.get("description"), entries | {"+": more and json.dumps(more)}
    return sections | parameters()


def parameters():
    sections = {}
    paths = json.load(open(locate(KUBERNETES + "api/openapi-spec/v3/api__v1_openapi.json")))["paths"]
    for path, item in paths.items():
        own = re.search(r"(\w+)/\{name\}/(attach|exec|log|portforward|proxy)", path)
        for method, operation in item.items():
            for p in operation if method == "parameters" else operation.get("parameters", []):
                if p["in"] == "query":
                    entries = sections.setdefault(f"?{own[1]}/{own[2]}" if own else "?", ("", {}))[1]
                    key = p["name"] + ".patch" * (method == "patch" and p["name"] == "fieldManager")
                    entries[key] = p["schema"]["type"] + " " + p["description"]
    return sections


def columns():
    text = source(KUBERNETES + "pkg/printers/internalversion", "printers.go")
    imports = dict(re.findall(r'^\t(\w+) "k8s.io/(.*)"', text, re.M))

    def evaluate(expression):
        if expression.startswith('"'):
            return json.loads(expression)
        expression = expression.replace("Event{}.InvolvedObject", "ObjectReference{}")
        package, name, field = re.match(r'(\w+)\.(\w+)\{\}\.SwaggerDoc\(\)\["(\w*)"\]', expression).groups()
        docs = open(locate(imports[package]) / "types_swagger_doc_generated.go").read()
        found = re.search(rf'^\t"{field}": +({STRING})', re.search(rf"^var map_{name} = .*?^\}}", docs, re.S | re.M)[0], re.M)
        return found and json.loads(found[1])

    def meta(field):
        return evaluate(f'metav1.ObjectMeta{{}}.SwaggerDoc()["{field}"]')

    common = {"Name": meta("name"), "Age": meta("creationTimestamp"), "Created_At": meta("creationTimestamp")}
    sections, definitions = {"*": ("", common)}, {}
    for line in text.splitlines():
        if variable := re.search(r"(\w+) :?= \[\]metav1\.TableColumnDefinition\{", line):
            entries = definitions[variable[1]] = {}
        elif column := re.search(r'\{Name: "(.*?)", .*Description: (.*)\},$', line):
            entries[column[1].replace(" ", "_")] = evaluate(column[2])
        elif (handler := re.search(r"TableHandler\((\w+), (\w+)\)", line)) and (entries := definitions.pop(handler[1], None)):
            kind = re.search(rf"^func {handler[2]}\(\w+ \*\w+\.(\w+?)(List)?,", text, re.M)[1]
            sections[kind] = "", {k: v for k, v in entries.items() if common.get(k) != v}
    services = source("kube-aggregator/pkg/registry/apiservice/etcd", "etcd.go")
    sections["APIService"] = "", dict(re.findall(r'\{Name: "(\w+)", .*Description: "(.*)"\}', services))
    definitions = source("apiextensions-apiserver/pkg/registry/customresourcedefinition/tableconvertor", "tableconvertor.go")
    sections["CustomResourceDefinition"] = "", dict(re.findall(r'\{Name: "(\w+)", .*Description: "(.*)"\}', definitions))
    return sections


def go_types(text, group):
    """{GROUP.Name: [(field, type, JSON tag)] for a struct, else the underlying type}; embedded structs have no field name."""
    def qualified(go):
        prefix, name = re.fullmatch(r"((?:\*|\[\]|map\[.*?\])*)(.*)", go).groups()
        name = re.sub(r"^api\.", "core.", name)
        return prefix + (name if "." in name or name in ZEROS else f"{group}.{name}")

    text = re.sub(r"[ \t]*//.*", "", text)
    types = {f"{group}.{name}": qualified(go) for name, go in re.findall(r"^type (\w+) (?:= )?(\S+)$", text, re.M)}
    for name, body in re.findall(r"^type (\w+) struct \{\n(.*?)^\}", text, re.S | re.M):
        fields = re.findall(r'^\t(?:(\w+) +)?([\w.*\[\]]+)(?: +`(?:.*json:"(.*?)")?.*`)?$', body, re.M)
        types[f"{group}.{name}"] = [(field, qualified(go), tag) for field, go, tag in fields]
    return types


def internal():
    types = go_types(source("apimachinery/pkg/apis/meta/v1", "*.go"), "metav1")
    types = {k: v for k, v in types.items() if re.search(r"\.(LabelSelector.*|ManagedFieldsEntry|ObjectMeta|OwnerReference)$", k)}
    served = {}
    for name in source_files(KUBERNETES + "pkg/apis", "*/types.go"):
        if (group := name.split("/")[-2]) in GROUPS:
            types |= go_types(open(name).read(), group)
            served |= go_types(open(locate(f"api/{group}/{GROUPS[group]}/types.go")).read(), group)

    def describe(go):
        """The zero value as JSON (`{}` for a struct), and the struct of the value or of its items."""
        inner = re.sub(r"^(\*|\[\])+", "", go)
        if isinstance(types.get(inner), list):
            return ("{}" if inner == go else "null"), inner
        return describe(types[go]) if go in types else (ZEROS.get(go, "null"), "")

    def fields(name):
        keys = {field.lower(): tag.split(",")[0] for field, _, tag in served.get(name, [])}
        for field, go, tag in types.get(name, []):
            if not field:
                below = "metadata/" if go == "metav1.ObjectMeta" else ""
                yield from ((shown, below + text) for shown, text in fields(go))
                continue
            zero, inner = describe(go)
            key = tag.split(",")[0] or keys.get(field.lower()) or field[0].lower() + field[1:]
            yield tag.split(",")[0] or field, f"{key} {'-' if 'omit' in tag else zero} {inner}".rstrip()

    def annotation_fields(name):
        for shown, text in fields(name):
            path = next((path for names, path in METRIC_PATHS.items() if re.fullmatch(names, shown)), shown)
            yield shown, path.format("current" if name.endswith("Status") else "target") + text.removeprefix(shown)

    old = go_types(open(locate("api/autoscaling/v1/types.go")).read(), "autoscalingv1")
    types |= {k: v for k, v in old.items() if re.search("Metric|Condition|Reference", k)}
    def wanted(name):
        return isinstance(types[name], list) and not re.search(r"(List|(Pod|Proxy)\w*Options)$", name)

    return {name: ("", dict((annotation_fields if name in old else fields)(name))) for name in types if wanted(name)}


def template_lines(version):
    types = go_types(source("apimachinery/pkg/apis/meta/v1", "*.go", version), "metav1")
    types |= go_types(open(locate("api/core/v1/types.go", version)).read(), "v1") | {"types.UID": "string"}
    lines, wanted = {}, ["v1.PodTemplateSpec"]
    for name in wanted:
        if name in lines or name not in types or name in ("metav1.Time", "metav1.FieldsV1"):
            continue
        if isinstance(types[name], str):
            lines[name] = types[name].replace("[ResourceName]", "[string]")
        else:
            lines[name] = " ".join(f"{field or go.split('.')[-1]}:{tag.split(',')[0]}:{go}" for field, go, tag in types[name])
        wanted += re.findall(r"\w+\.\w+", lines[name])
    return lines


def template_types():
    lines = template_lines(current_version())
    text = "".join(f"{name} {line}\n" for name, line in sorted(lines.items()) if line != "string")
    header = "# Written by tests/generators/schema/generate_texts.py; the format is described in hash.rs. Do not edit.\n"
    return header + text.replace("metav1.", "v1.")


if __name__ == "__main__":
    write("api/apiserver/openapi/descriptions.txt.gz", descriptions(openapi_schemas()))
    write("api/apiserver/table/columns.txt.gz", columns())
    write("api/strategy/internal.txt.gz", internal())
    Path(SRC, "control/controllers/workload/go_types.txt").write_text(template_types())
