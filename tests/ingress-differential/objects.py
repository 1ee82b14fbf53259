"""Builders of Kubernetes objects, and the Services and Secrets that all cases share."""

import hashlib
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml
from hosts import run
from model import BACKEND, HOST, NAMESPACE, SERVERS, Object

PREFIXES = {"traefik": "traefik.ingress.kubernetes.io/", "nginx": "nginx.ingress.kubernetes.io/"}
VERSIONS = {"Ingress": "networking.k8s.io/v1", "EndpointSlice": "discovery.k8s.io/v1", "HelmChartConfig": "helm.cattle.io/v1",
            "Namespace": "v1", "Service": "v1", "Secret": "v1", "ConfigMap": "v1"}
HOST_RULE = f"Host(`{HOST}`)"
AUTH_URL = f"http://auth.{NAMESPACE}.svc.cluster.local:{SERVERS['auth']}/verify"
PASSWORD_HASH = "{SHA}" + b64encode(hashlib.sha1(b"secret").digest()).decode()
# Name: DNS name, and whether `ca` signs it.
CERTIFICATES = {
    "ca": ("ca.test", False), "wildcard": ("*.example.test", True), "exact": ("exact.example.test", True),
    "fallback": ("fallback.test", True), "client": ("client.test", True), "intruder": ("client.test", False),
    "signed": ("backend.test", True), "mutual": ("backend.test", True), "self-signed": ("localhost", False),
    "auth-tls": (f"auth-tls.{NAMESPACE}.svc.cluster.local", True), "generated": ("ingress.local", False),
}


def flow(text: str) -> Object:
    """Parses the inside of a YAML flow mapping."""
    return yaml.safe_load(f"{{{text}}}")


def resource(kind: str, name: str = "CASE", namespace: str = NAMESPACE, **fields: Any) -> Object:
    metadata = {"name": name} | ({} if kind == "Namespace" else {"namespace": namespace}) | fields.pop("metadata", {})
    return {"apiVersion": VERSIONS.get(kind, "traefik.io/v1alpha1"), "kind": kind, "metadata": metadata, **fields}


def custom(kind: str, spec: str, name: str = "CASE", namespace: str = NAMESPACE) -> Object:
    return resource(kind, name, namespace, spec=flow(spec))


def annotated(reference: str, text: str) -> dict[str, str]:
    return {PREFIXES[reference] + key: value for key, value in yaml.load(f"{{{text}}}", yaml.BaseLoader).items()}


def backend(name: str) -> Object:
    name, _, port = name.partition(":")
    return {"service": {"name": name, "port": {"name": port} if port.isalpha() else {"number": int(port or 80)}}}


def ingress(reference: str, annotations: str = "", paths: str = "Prefix / a", name: str = "CASE", host: str = HOST, **spec: Any) -> Object:
    """`paths` lists `TYPE PATH SERVICE[:PORT]`. The class is an annotation: Traefik needs no IngressClass then, which Coracle yields to."""
    rows = [row.split() for row in paths.split(", ") if row]
    http = {"paths": [{"pathType": kind, "path": path, "backend": backend(target)} for kind, path, target in rows]}
    metadata = {"annotations": {"kubernetes.io/ingress.class": reference} | annotated(reference, annotations)}
    return resource("Ingress", name, metadata=metadata, spec=({"rules": [{"host": host, "http": http}]} if rows else {}) | spec)


def tls_entry(secret_name: str = "wildcard", host: str = HOST) -> list[Object]:
    return [{"hosts": [host], "secretName": secret_name}]


def rule(match: str = HOST_RULE, target: str = "a", options: str = "", **fields: Any) -> Object:
    port = {} if "TraefikService" in options else {"port": 80}
    return {"match": match, "services": [{"name": target} | port | flow(options)]} | fields


def route(*rules: Object, spec: str = "", name: str = "CASE", kind: str = "IngressRoute") -> Object:
    extra = {"kind": "Rule"} if kind == "IngressRoute" else {}
    return resource(kind, name, spec={"routes": [extra | each for each in rules or [rule()]]} | flow(spec))


def service(name: str, server: str, ports: dict[str, int] | None = None, namespace: str = NAMESPACE, annotations: str = "") -> list[Object]:
    """A Service whose ports lead to a mock server, or which has no endpoint if `server` is empty."""
    ports = ports or {"http": 80}
    return [
        resource("Service", name, namespace, metadata={"annotations": annotated("traefik", annotations)},
                 spec={"ports": [{"name": key, "port": port} for key, port in ports.items()]}),
        resource("EndpointSlice", name, namespace, metadata={"labels": {"kubernetes.io/service-name": name}}, addressType="IPv4",
                 ports=[{"name": key, "port": SERVERS[server or "down"]} for key in ports],
                 endpoints=[{"addresses": [BACKEND], "conditions": {"ready": True, "serving": True}}] if server else []),
    ]


def secret(name: str, data: dict[str, str], kind: str = "Opaque", namespace: str = NAMESPACE) -> Object:
    return resource("Secret", name, namespace, type=kind, stringData=data)


def basic(credentials: str = "jane:secret") -> str:
    return "Authorization: Basic " + b64encode(credentials.encode()).decode()


def issue_certificates(directory: Path) -> None:
    for name, (host, is_signed) in CERTIFICATES.items():
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key", "-out", f"{name}.crt"]
        issuer = ["-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:false"] if is_signed else []
        # Python verifies strictly, and so requires this extension of an authority.
        usage = ["-addext", "keyUsage=critical,digitalSignature,keyCertSign"] if name == "ca" else []
        subject = f"/C=DE/O=Shop, Inc./CN={name}/emailAddress=a@b.test"
        run("openssl", "req", "-x509", *key, *issuer, *usage, "-subj", subject, "-addext", f"subjectAltName=DNS:{host}", cwd=directory)


def shared(directory: Path) -> Iterator[Object]:
    for name, port in SERVERS.items():
        yield from service(name, name, {"http": 80, "direct": port})
    yield from service("empty", "")
    yield from service("b", "b", namespace="other")
    authority = {"ca.crt": (directory / "ca.crt").read_text()}
    for name in ["wildcard", "exact", "fallback", "client"]:
        pair = {f"tls.{part}": (directory / f"{name}.{part}").read_text() for part in ["crt", "key"]}
        yield secret(name, pair | authority, "kubernetes.io/tls")
    yield secret("ca", authority)
    yield secret("tls-ca", {"tls.ca": authority["ca.crt"]})
    yield resource("ConfigMap", "ca", data=authority)
    yield secret("users", {"auth": f"jane:{PASSWORD_HASH}\njoe:{run('openssl', 'passwd', '-apr1', 'a:b')}\n"})
