"""Makes a case of each route in other people's manifests. Mock servers replace all that a route leads to, and test data its Secrets."""

import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import ingress_nginx
import objects
import yaml
from api import path_of
from cases.common import IDENTITY
from model import STRANGER, Case, Object, Request, get, respond

ROUTES = ["Ingress", "IngressRoute", "IngressRouteTCP"]
KINDS = [*ROUTES, "Middleware", "MiddlewareTCP", "TraefikService", "ServersTransport", "ServersTransportTCP", "TLSOption", "TLSStore"]
CLASS = "kubernetes.io/ingress.class"
NGINX = objects.PREFIXES["nginx"]
# Variables of Flux, envsubst and Jinja, but not the groups of a regular expression.
VARIABLE = re.compile(r"\$\{[A-Z_][^}]*\}|(?<=\S)\{\{[^}]*\}\}|(?<=: )\{\{[^}]*\}\}")
# Sizes of buffers, which no request here reaches.
TUNING = {"proxy-buffer-size", "proxy-buffers-number", "client-body-buffer-size", "proxy-max-temp-file-size"}


def cases(source: Path) -> Iterator[Case]:
    """Each route runs alone with the objects that it names, since a repository may have several variants of one host."""
    items = list(read(source))
    for file, item in items:
        if item["kind"] not in ROUTES:
            continue
        name = f"manifest/{file}: {item['kind']} {item['metadata']['name']}"
        try:
            reference = choose_class(item)
            related = with_dependencies(item, [other for _, other in items if other["kind"] not in ROUTES])
            related += [*services(related), *secrets(related)]
            yield Case(f"{reference}/{name}", related, list(requests(item)), reference, may_serve_nothing=True, group=f"{name} {id(item)}")
        except (KeyError, TypeError, AttributeError, ValueError) as error:
            print(f"SKIPPED {name}: {error!r}", file=sys.stderr)


def read(source: Path) -> Iterator[tuple[Path, Object]]:
    for file in [source] if source.is_file() else sorted(source.rglob("*")):
        text = file.read_text(errors="replace") if file.suffix in (".yaml", ".yml", ".json") and file.is_file() else ""
        if not re.search(rf"""kind"?: *["']?({'|'.join(KINDS)})\b""", text):
            continue
        try:
            documents = list(yaml.safe_load_all(VARIABLE.sub("example.test", text)))
        except yaml.YAMLError:
            print(f"SKIPPED {file}: not YAML", file=sys.stderr)
            continue
        for item in mappings(documents):
            metadata = item.get("metadata") or {}
            if item.get("kind") in KINDS and "spec" in item and "name" in metadata:
                notes = {key: str(value) for key, value in (metadata.get("annotations") or {}).items()}
                namespace = metadata.get("namespace") or "default"
                yield file, objects.resource(item["kind"], metadata["name"], namespace, metadata={"annotations": notes}, spec=item["spec"])


def mappings(value: object) -> Iterator[Object]:
    if isinstance(value, dict):
        yield value
    for child in value.values() if isinstance(value, dict) else value if isinstance(value, list) else []:
        yield from mappings(child)


def choose_class(item: Object) -> str:
    notes = item["metadata"]["annotations"]
    named = item["spec"].pop("ingressClassName", None) or notes.get(CLASS, "traefik")
    notes[CLASS] = "nginx" if "nginx" in named or "traefik" not in named and ingress_nginx.notes_of(item) else "traefik"
    if notes[CLASS] == "nginx" and (unknown := set(ingress_nginx.notes_of(item)) - ingress_nginx.TRANSLATED - TUNING):
        raise ValueError(f"ingress_nginx.py does not translate {', '.join(sorted(unknown))}")
    return notes[CLASS]


def with_dependencies(route: Object, candidates: list[Object]) -> list[Object]:
    """Also directs their authentication to the mock server."""
    related = [route]
    for item in related:
        text = str([item["spec"], item["metadata"]["annotations"]])
        for other in candidates:
            if other["metadata"]["name"] in text and path_of(other) not in map(path_of, related):
                related.append(other)
        for holder, key in [(item["spec"].get("forwardAuth", {}), "address"), (item["metadata"]["annotations"], NGINX + "auth-url")]:
            if key in holder:
                holder[key] = urlsplit(holder[key])._replace(scheme="http", netloc=urlsplit(objects.AUTH_URL).netloc).geturl()
    return related


def services(items: list[Object]) -> Iterator[Object]:
    ports: dict[tuple[str, str], dict[str, int]] = defaultdict(dict)
    servers: dict[tuple[str, str], str] = {}
    for item in items:
        notes = item["metadata"]["annotations"]
        for target in (each for each in mappings(item["spec"]) if {"name", "port"} <= set(each) and "@" not in each["name"]):
            key, port = (target["name"], target.get("namespace", item["metadata"]["namespace"])), target["port"]
            port = port.get("number") or port["name"] if isinstance(port, dict) else port
            ports[key].setdefault(*((f"p{port}", port) if isinstance(port, int) else (port, 20000 + len(ports[key]))))
            scheme = target.get("scheme", "https" if re.match("443$|https", str(port)) else "")
            scheme = notes.get(NGINX + "backend-protocol", "").lower() if notes.get(CLASS) == "nginx" else scheme
            is_tls = scheme == "https" or (item["spec"].get("tls") or {}) == {"passthrough": True}
            servers.setdefault(key, "errors" if "errors" in item["spec"] else "self-signed" if is_tls else "abc"[len(servers) % 3])
    for (name, namespace), server in servers.items():
        yield from objects.service(name, server, ports[name, namespace], namespace)


def secrets(items: list[Object]) -> Iterator[Object]:
    """Certificates stay missing, so that both proxies present their default."""
    for item in items:
        if name := item["spec"].get("basicAuth", {}).get("secret") or item["metadata"]["annotations"].get(NGINX + "auth-secret"):
            yield objects.secret(name.split("/")[-1], {"auth": f"jane:{objects.PASSWORD_HASH}"}, namespace=item["metadata"]["namespace"])


def requests(route: Object) -> Iterator[Request]:
    parts = list(mappings(route["spec"]))
    rules = " ".join(part.get("match", "") for part in parts)
    hosts = {part["host"] for part in parts if part.get("host")} | set(re.findall(r'Host(?:SNI)?\([`"]([\w.*-]+)', rules))
    paths = {part["path"] for part in parts if part.get("path")} | set(re.findall(r'Path\w*\([`"]\^?(/[^`"]*)', rules))
    starts = {re.split(r"[^\w/.-]", path)[0].rstrip("/.") for path in paths} | {""}
    for host in sorted(host.replace("*", "any") for host in hosts or {"any.example.test"}):
        for tls, start in ((tls, start) for tls in [False, True] for start in sorted(starts)):
            for target in sorted({start or "/", f"{start or '/'}x", f"{start}/", f"{start}/a%20b?c=d"}):
                yield get(target, objects.basic(), host=host, tls=tls, auth=IDENTITY)
            yield get(f"{start}/", host=host, tls=tls, source=STRANGER, auth=respond(401))
