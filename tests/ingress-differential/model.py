"""Cases, their requests, and the addresses of the test network."""

import hashlib
import json
from dataclasses import dataclass, field
from typing import Any

Object = dict[str, Any]
# What client, backend and authentication server saw of one request, by names such as `client.status` or `auth.header.host`.
Observation = dict[str, str]

NETWORK = "10.81.29"
PROXIES = {"coracle": f"{NETWORK}.1", "traefik": f"{NETWORK}.2", "nginx": f"{NETWORK}.3"}
CLIENT, STRANGER, BACKEND = f"{NETWORK}.10", f"{NETWORK}.20", f"{NETWORK}.254"
NAMESPACE = "shop"
# Each case replaces CASE in its objects and requests, so that many cases share the cluster.
HOST = "CASE.example.test"
# The port of each mock server. Those in TLS_SERVERS present the certificate of their name; `down` refuses connections.
SERVERS = {name: 9000 + index for index, name in enumerate(
    ["a", "b", "c", "auth", "errors", "mirror", "marker", "down", "signed", "self-signed", "mutual", "auth-tls"])}
TLS_SERVERS = ["signed", "self-signed", "mutual", "auth-tls"]


@dataclass(frozen=True)
class Response:
    """What a mock server responds."""

    status: int = 200
    headers: tuple[str, ...] = ()
    body: bytes = b"hello"
    content_type: str = "text/plain"
    framing: str = "length"  # or chunked, close, truncated; `none` closes without a response
    delay: float = 0


@dataclass(frozen=True)
class Request:
    target: str = "/"
    headers: tuple[str, ...] = ()
    method: str = "GET"
    host: str = HOST
    version: str = "1.1"
    body: bytes = b""
    chunked: bool = False
    source: str = CLIENT
    port: int = 0
    preamble: str = ""
    tls: bool = False
    server_name: str | None = None  # the host by default; empty for none
    tls12: str = ""  # offers only TLS 1.2 with these ciphers
    alpn: tuple[str, ...] = ()
    certificate: str = ""
    backend: Response = Response()
    auth: Response = Response()
    copies: int = 1  # several are sent at once, and only the set of their outcomes is compared
    spelling: bool = False  # also compares the case of header names
    mirrored: bool = False

    def __str__(self) -> str:
        options = {name: value for name, value in changed_fields(self).items() if name not in ("method", "target")}
        return f"{self.method} {self.target[:80]} {options or ''}".strip()[:260]


@dataclass
class Case:
    name: str
    objects: list[Object]
    requests: list[Request]
    reference: str = "traefik"
    # The reference must serve a request of every other case, since two proxies that both ignore the objects would agree.
    may_serve_nothing: bool = False
    # Cases that affect other hosts run only with those of the same group.
    group: str = ""
    traefik_flags: list[str] = field(default_factory=list)

    @property
    def label(self) -> str:
        return "c" + hashlib.sha256(self.name.encode()).hexdigest()[:8]

    def manifests(self) -> list[Object]:
        return json.loads(json.dumps(self.objects).replace("CASE", self.label))


def changed_fields(value: Request | Response) -> Object:
    def brief(item: object) -> object:
        return changed_fields(item) if isinstance(item, Response) else f"{len(item)} bytes" if isinstance(item, bytes) else item

    defaults = vars(type(value)())
    return {name: brief(item) for name, item in vars(value).items() if item != defaults[name]}


def get(target: str = "/", *headers: str, **options: Any) -> Request:
    return Request(target, headers, **options)


def post(size: int, *headers: str, **options: Any) -> Request:
    return Request("/", headers, "POST", body=b"x" * size, **options)


def gets(targets: str, **options: Any) -> list[Request]:
    return [get(target, **options) for target in targets.split()]


def respond(status: int = 200, *headers: str, **options: Any) -> Response:
    return Response(status, headers, **options)
