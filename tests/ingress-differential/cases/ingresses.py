"""Paths, hosts and backends of Ingresses, in both classes."""

from collections.abc import Iterator
from itertools import product

from model import HOST, Case, get, gets
from objects import PREFIXES, backend, basic, custom, ingress, tls_entry

from cases.common import BOTH_PORTS, PATHS

TYPES = ["Prefix", "Exact", "ImplementationSpecific"]
OVERLAPS = ["Prefix / a, Prefix /app b, Prefix /app/x c", "Prefix /app a, Exact /app b", "Exact / a, Prefix / b",
            "Prefix /app/ a, Exact /app b, Prefix / c", "ImplementationSpecific /ap a, Prefix /app b"]
# Spellings of a protected path beside an open one.
DISGUISES = {
    "plain": "/admin /admin/ /admin/x /admin?x /ADMIN", "suffixes": "/administrator /admin.json /admin;x /admin%20",
    "dots": "/x/../admin /./admin /../admin /admin/. /admin/../x", "escaped dots": "/x/%2e%2e/admin /%2E/admin /x/.%2e/admin",
    "slashes": "//admin /admin//x /x//../admin", "escaped slashes": "/admin%2Fx /%2Fadmin /x/..%2Fadmin",
    "escaped letters": "/%61dmin /admi%6E/x /%2561dmin", "absolute": f"http://{HOST}/admin",
}


def cases() -> Iterator[Case]:
    for reference in PREFIXES:
        for case in [*paths(reference), *hosts(reference)]:
            case.name, case.reference = f"ingress/{case.name}", reference
            yield case
    yield from classless()


def classless() -> Iterator[Case]:
    """Traefik serves these in k3s."""
    items = [ingress("traefik", tls=tls_entry()),
             ingress("traefik", "router.middlewares: shop-CASE@kubernetescrd", "Prefix /admin b", "CASE-admin")]
    for item in items:
        del item["metadata"]["annotations"]["kubernetes.io/ingress.class"]
    requests = [*BOTH_PORTS, *gets("/admin /admin.json //admin /x//../admin /%61dmin"), get("/admin/x", basic())]
    yield Case("ingress/no class", [*items, custom("Middleware", "basicAuth: {secret: users}")], requests)


def paths(reference: str) -> Iterator[Case]:
    for rows in [*(f"{kind} {path} a" for kind, path in product(TYPES, ["/", "/app", "/app/", "/app/x"])), *OVERLAPS]:
        yield Case(rows, [ingress(reference, "", rows)], PATHS)
    for target in ["a:http", "a:81", "a:unknown", "missing", "empty", "down"]:
        yield Case(f"backend {target}", [ingress(reference, "", f"Prefix /app {target}, Exact / b")], gets("/ /app"))
    guard = {"traefik": "router.middlewares: shop-CASE@kubernetescrd", "nginx": "auth-type: basic, auth-secret: users, auth-realm: r"}
    items = [ingress(reference), ingress(reference, guard[reference], "Prefix /admin b", "CASE-admin")]
    for name, targets in DISGUISES.items():
        yield Case(f"protected path, {name}", [*items, custom("Middleware", "basicAuth: {secret: users}")], gets(f"/ {targets}"))


def hosts(reference: str) -> Iterator[Case]:
    names = [get(host=host) for host in [HOST, f"www.{HOST}", f"b.{HOST}", f"a.b.{HOST}"]]
    wildcard = ingress(reference, "", "Prefix / b", "CASE-any", f"*.{HOST}")
    for host in [HOST.upper(), f"{HOST}:80", f"{HOST}:8080", f"{HOST}.", f"x{HOST}", f"user@{HOST}", f"{HOST}/x", ""]:
        yield Case(f"host '{host}'", [ingress(reference)], [get(), get(host=host)])
    yield Case("wildcard", [wildcard], names)
    # With a label of one letter the rules would have one length, and Traefik leaves the order of those open.
    yield Case("wildcard and exact host", [wildcard, ingress(reference, host=f"www.{HOST}")], names)
    yield Case("wildcard and path", [wildcard, ingress(reference, "", "Exact /app a", host=f"a.{HOST}")], gets("/ /app", host=f"a.{HOST}"))
    yield Case("no TLS entry", [ingress(reference)], BOTH_PORTS, group="no certificates")
    yield Case("missing certificate", [ingress(reference, tls=tls_entry("missing"))], BOTH_PORTS, group="no certificates")
    secure = ingress(reference, tls=tls_entry())
    yield Case("TLS entry", [secure], [*BOTH_PORTS, *gets("/ /x/")])
    yield Case("other server name", [secure], [get(tls=True, server_name=name) for name in ["", "unknown.test"]])
    own = ingress(reference, "", "Exact /app a", "CASE-own")
    for name, items in {
        "no host": [own, ingress(reference, "", "Prefix / b", host="")],
        "default backend": [own, ingress(reference, "", "", defaultBackend=backend("b"))],
        "default backend beside rules": [ingress(reference, "", "Exact /app a", defaultBackend=backend("b"))],
    }.items():
        yield Case(name, items, [*gets("/ /app"), get(host="unknown.test"), get(host="unknown.test", tls=True)], group=name)
