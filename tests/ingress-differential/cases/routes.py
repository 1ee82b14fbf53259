"""IngressRoutes with their rules and priorities, TraefikServices, and IngressRouteTCPs."""

from collections.abc import Iterator
from itertools import product
from random import Random

from model import BACKEND, CLIENT, HOST, NETWORK, SERVERS, STRANGER, Case, Object, get, gets, post, respond
from objects import HOST_RULE, custom, flow, ingress, route, rule

from cases.common import BOTH_PORTS, PATHS

MATCHERS = [
    "Path(`/app`)", "PathPrefix(`/app`)", "PathPrefix(`/app/`)", 'PathPrefix("/other")', "pathprefix(`/app/x`)", "PathRegexp(`/[xy]$`)",
    "PathRegexp(`(?i)^/app/`)", "Method(`POST`)", "Method(`get`)", "Header(`x-a`, `1`)", "HeaderRegexp(`X-A`, `^[2-9]`)",
    "Query(`q`, `1`)", "Query(`q`)", "Query(`q`, `a b`)", "QueryRegexp(`q`, `^[0-9]+$`)", f"ClientIP(`{STRANGER}`)",
    f"ClientIP(`{NETWORK}.0/28`)", "Path(`/a b`)", "Header(`X-Forwarded-Proto`, `https`)",
]
PROBES = [*PATHS, *gets("/?q /?q=2&q=1 /?q=a+b /?%71=%31 /a%20b"), post(1), get("/app", "X-A: 1"), get("/", "X-A: 2", "X-A: 1"),
          get("/app/x", f"X-Forwarded-For: {CLIENT}", "X-Forwarded-Proto: https", source=STRANGER)]
HOST_RULES = [
    HOST_RULE, f"Host(`{HOST.upper()}`)", f"Host(`{HOST}.`)", f"Host(`*.{HOST}`)", f"{HOST_RULE} || Host(`a.{HOST}`) && Path(`/app`)",
    f"({HOST_RULE} || Host(`a.{HOST}`)) && Path(`/app`)", r"HostRegexp(`^.+\.CASE\.example\.test$`)", "HostRegexp(`CASE`)",
    rf"HostRegexp(`^[a-z]\.CASE\.example\.test$`) && !Host(`a.{HOST}`)", f"Path(`/app`)&&\n  {HOST_RULE}\n",
]
INVALID_RULES = [
    f"Host(`{HOST}`, `a.{HOST}`)", f"Host('{HOST}')", f"({HOST_RULE}", f"HostSNI(`{HOST}`)", "HostRegexp(`{name:CASE}.example.test`)",
    *(f"{HOST_RULE} && {rest}" for rest in ["", "PathPrefix(`/app`, `/`)", "Headers(`X-A`, `1`)", "!Path(`app`)", "!PathRegexp(`(`)",
                                           "!ClientIP(`lan`)", "Unknown(`a`)"]),
]
NESTED = "kind: TraefikService"


def cases() -> Iterator[Case]:
    for subject in [rules, priorities, references, services, streams]:
        yield from subject()


def expression(random: Random, depth: int) -> str:
    if depth == 0:
        return random.choice(["", "", "!"]) + random.choice(MATCHERS)
    shape = random.choice(["{} && {}", "{} || {}", "({} || {})", "!({} && {})", "!({} || {})"])
    return shape.format(expression(random, depth - 1), expression(random, random.randrange(depth)))


def rules() -> Iterator[Case]:
    for matcher in MATCHERS:
        yield Case(f"rule/{matcher}", [route(rule(f"{HOST_RULE} && {matcher}"), rule(target="b"))], PROBES)
    for seed in range(25):
        random = Random(seed)
        first, second = (f"{HOST_RULE} && ({expression(random, depth)})" for depth in [random.randint(1, 3), 1])
        # Traefik leaves the order of equal priorities open.
        second += " " * (len(first) == len(second))
        yield Case(f"rule/random {seed}", [route(rule(first), rule(second, "b"), rule(target="c"))], PROBES)
    guard = custom("Middleware", "basicAuth: {secret: users}")
    for match in ["!PathPrefix(`/admin`)", "PathPrefix(`/x/`)", r"PathRegexp(`\.css$`)", "Query(`public`, `1`)", "!Query(`admin`, `1`)"]:
        items = [guard, route(rule(f"{HOST_RULE} && {match}"), rule(target="b", middlewares=[{"name": "CASE"}]))]
        targets = "/x/a.css?public=1 //admin /x//../admin /x/%2e%2e/admin /%61dmin /admin?.css /a.css%0A /?admin=0&admin=1 /?%61dmin=1"
        yield Case(f"rule/exception {match}", items, gets(targets + " /?a=b;admin=1" * ("Query" in match)))
    hosts = [HOST, f"{HOST.upper()}:80", f"a.{HOST}", f"B.{HOST}", f"a.b.{HOST}"]
    for match in HOST_RULES:
        yield Case(f"rule/{match!r}", [route(rule(match))], [get(path, host=host) for host, path in product(hosts, ["/", "/app"])])
    for match in INVALID_RULES:
        items = [route(rule(match), rule(f"Host(`b.{HOST}`)", "b"))]
        yield Case(f"invalid/rule {match}", items, [get("/app", "X-A: 1"), get(host=f"b.{HOST}")])
    yield Case("rule/syntax v2", [route(rule(f"Host(`{HOST}`, `a.{HOST}`) && PathPrefix(`/app`, `/other`)", syntax="v2"))], PATHS)


def priorities() -> Iterator[Case]:
    longer, requests = f"{HOST_RULE} && PathPrefix(`/app`)", gets("/ /app")
    for first, second in [(0, 0), (10, 0), (100, 0), (0, 10), (2, 1), (1, 2), (0, -1), (51, 0), (53, 0)]:
        items = [route(rule(priority=first)), route(rule(longer, "b", priority=second), name="CASE-2")]
        yield Case(f"priority/{first} and {second}", items, requests)
    for priority in [0, 10, 48, 50]:
        yield Case(f"priority/{priority} beside an Ingress", [ingress("traefik"), route(rule(longer, "b", priority=priority))], requests)
    for priority, match in product([1, 0, 100], [r"HostRegexp(`^CASE\.[a-z]+\.test$`)", "PathPrefix(`/CASE`)"]):
        items = [route(rule(), rule(match, "b", priority=priority))]
        yield Case(f"priority/{priority} for {match}", items, [get("/CASE"), get("/CASE", host="CASE.other.test")])


def references() -> Iterator[Case]:
    for points, tls in product(["", "web", "websecure", "web, websecure", "unknown, websecure"], ["", "tls: {}"]):
        spec = f"entryPoints: [{points}], {tls}"
        yield Case(f"route/{spec}", [route(spec=spec)], BOTH_PORTS, may_serve_nothing=points == "web", group="no certificates")
    for options in ["port: http", "namespace: shop, kind: Service", "passHostHeader: false", "strategy: p2c", "strategy: RoundRobin",
                    "sticky: {cookie: {name: sticky, httpOnly: true, secure: true, sameSite: lax, maxAge: 60}}", "name: empty",
                    "name: down", "responseForwarding: {flushInterval: 1ms}", "weight: 0", "strategy: hrw"]:
        yield Case(f"route/service {options}", [route(rule(options=options), rule(f"{HOST_RULE} && Path(`/b`)", "b"))], gets("/ /b"))
    for options in ["name: missing", "port: 81", "name: b, namespace: other", NESTED, "scheme: ftp", "serversTransport: missing",
                    "strategy: best", "healthCheck: {path: /}"]:
        yield Case(f"invalid/service {options}", [route(rule(options=options))], [get()], may_serve_nothing=True)
    external = custom("Service", f"type: ExternalName, externalName: {BACKEND}, ports: [{{port: {SERVERS['a']}}}]")
    for item in [route(rule(HOST_RULE, "CASE", f"port: {SERVERS['a']}")), ingress("traefik", "", f"Prefix / CASE:{SERVERS['a']}")]:
        yield Case(f"invalid/{item['kind']} to an ExternalName", [external, item], [get()], may_serve_nothing=True)
    foreign = custom("Middleware", "addPrefix: {prefix: /v1}", namespace="other")
    for name in ["name: CASE", "name: CASE, namespace: other", "name: other-CASE@kubernetescrd", "name: auth@file"]:
        yield Case(f"invalid/reference {name}", [foreign, route(rule(middlewares=[flow(name)]))], [get()], may_serve_nothing=True)
    own = "shop-CASE@kubernetescrd"
    for item, user in [(custom("Middleware", "addPrefix: {prefix: /v1}"), rule(middlewares=[{"name": own}])),
                       (custom("ServersTransport", "insecureSkipVerify: true"), rule(options=f"serversTransport: {own}"))]:
        yield Case(f"invalid/qualified {item['kind']}", [item, route(user)], [get()], may_serve_nothing=True)
    redirect = [custom("Middleware", "redirectScheme: {scheme: https}"),
                route(rule(HOST_RULE, "noop@internal", NESTED, middlewares=[{"name": "CASE"}]))]
    yield Case("route/noop@internal", redirect, BOTH_PORTS, group="no certificates")
    for name in ["traefik", "external"]:
        item = route()
        item["metadata"]["annotations"] = {"kubernetes.io/ingress.class": name}
        yield Case(f"route/class {name}", [item], [get()], may_serve_nothing=name != "traefik")


def services() -> Iterator[Case]:
    entry, many = route(rule(HOST_RULE, "CASE", NESTED)), [get(copies=40)]
    inner = custom("TraefikService", "weighted: {services: [{name: c, port: 80}]}", "CASE-inner")
    for second in ["name: b, port: 80", "name: b, port: 80, weight: 0", "name: b, port: 80, weight: 2", "name: empty, port: 80",
                   f"name: CASE-inner, {NESTED}", "name: missing, port: 80", f"name: CASE, {NESTED}"]:
        both, is_invalid = f"services: [{{name: a, port: 80, weight: 1}}, {{{second}}}]", "missing" in second or "CASE," in second
        for name, items in {"weighted": [entry, custom("TraefikService", f"weighted: {{{both}}}")],
                            "listed": [route(rule(**flow(both)))]}.items():
            yield Case(f"{'invalid' if is_invalid else 'service'}/{name} {second}", [inner, *items], many, may_serve_nothing=is_invalid)
    for first in ["a", "down", "empty"]:
        errors = "errors: {status: [502-504, '404'], maxRequestBodyBytes: 200}"
        item = custom("TraefikService", f"failover: {{service: {{name: {first}, port: 80}}, fallback: {{name: b, port: 80}}, {errors}}}")
        yield Case(f"service/failover from {first}", [entry, item], [post(201), *(post(99, backend=respond(it)) for it in [200, 404, 500])])
    mirror = "mirrors: [{name: mirror, port: 80, percent: 100}]"
    for fields in [mirror, f"{mirror}, mirrorBody: false", f"{mirror}, maxBodySize: 10", "mirrors: [{name: mirror, port: 80}]"]:
        item = custom("TraefikService", f"mirroring: {{name: a, port: 80, {fields}}}")
        yield Case(f"service/{fields}", [entry, item], [post(100, mirrored=True)])


def streams() -> Iterator[Case]:
    def stream(tls: str, *parts: Object) -> Object:
        return route(*parts, spec=f"entryPoints: [websecure], tls: {{{tls}}}", kind="IngressRouteTCP")

    sni, passthrough, terminated = f"HostSNI(`{HOST}`)", "passthrough: true", "secretName: wildcard"
    requests = [get(), get(tls=True), get(tls=True, source=STRANGER), get(tls=True, host=f"a.{HOST}"), get(tls=True, alpn=("http/1.1",))]
    for match in [sni, f"{sni} || HostSNI(`a.{HOST}`)", f"HostSNI(`*.{HOST}`)", r"HostSNIRegexp(`^.+\.CASE\.example\.test$`)",
                  f"{sni} && ClientIP(`{CLIENT}`)", f"{sni} && !ClientIP(`{CLIENT}`)", f"{sni} && ALPN(`http/1.1`)"]:
        yield Case(f"tcp/passthrough {match}", [stream(passthrough, rule(match, "signed"))], requests, group="no certificates")
    for options in ["", "proxyProtocol: {version: 1}", "proxyProtocol: {version: 2}", "port: http"]:
        yield Case(f"tcp/terminated {options}", [stream(terminated, rule(sni, "a", options))], requests)
    trust = "rootCAs: [{secret: ca}], certificatesSecrets: [client], serverName:"
    for target, spec in [("a", "proxyProtocol: {version: 1}"), ("a", "proxyProtocol: {version: 2}, terminationDelay: 1s"),
                         ("self-signed", "tls: {insecureSkipVerify: true}"), ("mutual", f"tls: {{{trust} backend.test}}"),
                         ("mutual", f"tls: {{{trust} wrong.test}}")]:
        items = [stream(terminated, rule(sni, target, f"serversTransport: CASE, tls: {'tls' in spec}")),
                 custom("ServersTransportTCP", spec)]
        yield Case(f"tcp/ServersTransportTCP {spec}", items, [get(tls=True)], may_serve_nothing="wrong" in spec)
    guarded = stream(passthrough, rule(sni, "signed", middlewares=[{"name": "CASE"}]))
    for spec in [f"ipAllowList: {{sourceRange: [{CLIENT}]}}", f"ipWhiteList: {{sourceRange: [{CLIENT}]}}", "inFlightConn: {amount: 9}"]:
        yield Case(f"tcp/{spec}", [guarded, custom("MiddlewareTCP", spec)], requests)
    yield Case("invalid/missing MiddlewareTCP", [guarded], [get(tls=True)], may_serve_nothing=True)
    yield Case("tcp/priority", [stream(passthrough, rule(sni, "signed"), rule(f"({sni})", "self-signed", priority=1))], requests)
    yield Case("tcp/beside plain HTTP", [stream(passthrough, rule(sni, "signed")), route(spec="entryPoints: [web]")], requests)
    yield Case("tcp/any name", [stream(passthrough, rule("HostSNI(`*`)", "signed")), route(spec=f"tls: {{{terminated}}}")],
               [*requests, get(tls=True, server_name="")], group="any server name")
