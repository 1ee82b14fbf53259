"""The annotations of ingress-nginx and Traefik."""

from collections.abc import Iterator

from model import CLIENT, NETWORK, STRANGER, Case, get, gets, post, respond
from objects import AUTH_URL, PASSWORD_HASH, basic, custom, ingress, secret, service, tls_entry

from cases.common import AUTHENTICATIONS, BOTH_PORTS, ESCAPES, LOGINS, ORIGINS, PATHS, SOURCES, UPLOADS, VERDICTS

BASIC = "auth-type: basic, auth-secret: users, auth-realm: Staff only"
NGINX = [
    ([get(), get("/x/?a=%20")], [
        "force-ssl-redirect: true", "force-ssl-redirect: true, preserve-trailing-slash: true", "ssl-redirect: true", "app-root: /app",
        "permanent-redirect: https://new.test/a", "permanent-redirect: https://new.test$request_uri, permanent-redirect-code: 308",
        "temporal-redirect: https://new.test/a", "upstream-vhost: inner.test", "x-forwarded-prefix: /unused"]),
    (SOURCES, [
        f"whitelist-source-range: {CLIENT}", f"allowlist-source-range: '192.0.2.0/24, {NETWORK}.0/28'",
        f"denylist-source-range: {STRANGER}", f"allowlist-source-range: {NETWORK}.0/24, denylist-source-range: {STRANGER}/32"]),
    (LOGINS, [BASIC, "auth-type: basic, auth-secret: shop/users"]),
    ([*SOURCES, get("/", basic()), get("/", basic(), source=STRANGER)], [
        f"{BASIC}, allowlist-source-range: {CLIENT}", f"{BASIC}, allowlist-source-range: {CLIENT}, satisfy: any",
        f"{BASIC}, satisfy: any", f"allowlist-source-range: {CLIENT}, satisfy: any"]),
    ([*ORIGINS, get("/", basic())], [
        "enable-cors: true", "enable-cors: true, cors-allow-origin: 'https://app.test, https://*.app.test'",
        "enable-cors: true, cors-allow-credentials: false, cors-allow-methods: PUT, cors-allow-headers: X-Token, cors-max-age: 5",
        f"enable-cors: true, cors-allow-origin: https://app.test, cors-expose-headers: X-A, {BASIC}"]),
    (UPLOADS, ["proxy-body-size: 1k", "proxy-buffering: on"]),
    ([post(10), post(500_000, chunked=True)], ["proxy-request-buffering: off"]),
    ([post(3 << 20), post(3 << 20, chunked=True)], ["proxy-body-size: 0", "proxy-body-size: 4M"]),
    ([get(backend=respond(delay=5))], ["proxy-read-timeout: 1"]),
    ([*[get()] * 8, get(source=STRANGER)], ["limit-rpm: 1", "limit-rpm: 2, limit-burst-multiplier: 1"]),
]
REWRITES = [("/app(/|$)(.*)", "/$2"), ("/app/(.*)", "/v1/$1"), ("/app", "/"), ("/", "/"), ("/app/?(.*)", "/index?path=$1"),
            ("/(app|other)/(.+)", "/$2/$1")]
EXTERNAL_AUTH = [
    "auth-response-headers: 'X-User, X-Groups,Authorization'", "auth-method: POST", "auth-always-set-cookie: true",
    "auth-signin: https://login.test/start", "auth-signin: 'https://$host/oauth2/start?rd=$escaped_request_uri'",
    "auth-method: GET, auth-signin: 'https://login.test?rm=$request_method'", "auth-request-redirect: /back",
    "auth-signin: https://login.test/, auth-signin-redirect-param: next", "auth-snippet: 'proxy_set_header X-Forwarded-Host $http_host;'",
]
VERIFIED = "proxy-ssl-secret: shop/client, proxy-ssl-verify: on, proxy-ssl-server-name: on, proxy-ssl-name: "


def cases() -> Iterator[Case]:
    for case in [*nginx(), *error_pages(), *client_certificates()]:
        case.reference = "nginx"
        yield case
    yield from traefik()


def nginx() -> Iterator[Case]:
    for requests, variants in NGINX:
        yield from (Case(f"annotation/{notes}", [ingress("nginx", notes)], requests) for notes in variants)
    for path, target in REWRITES:
        item = ingress("nginx", f"rewrite-target: '{target}', x-forwarded-prefix: /app", f"ImplementationSpecific {path} a")
        yield Case(f"annotation/rewrite {path} to {target}", [item], PATHS + ESCAPES)
    regex = ingress("nginx", "use-regex: true", "ImplementationSpecific /app/[a-z]$ a, ImplementationSpecific /ap+ b")
    yield Case("annotation/use-regex", [regex, ingress("nginx", "", "Exact /other c", "CASE-2")], PATHS + gets("/OTHER/x"))
    users = ingress("nginx", "auth-type: basic, auth-secret: CASE, auth-secret-type: auth-map, auth-realm: r")
    yield Case("annotation/auth-map", [users, secret("CASE", {"jane": PASSWORD_HASH})], LOGINS)
    yield Case("annotation/missing auth-secret", [users], LOGINS, may_serve_nothing=True)
    for notes in EXTERNAL_AUTH:
        yield Case(f"auth/{notes}", [ingress("nginx", f"auth-url: {AUTH_URL}, {notes}")], AUTHENTICATIONS)
    guarded = ingress("nginx", f"auth-url: '{AUTH_URL}?a=b', auth-response-headers: X-User, ssl-redirect: false", tls=tls_entry())
    yield from (Case(f"auth/{name}", [guarded], [get(), *requests]) for name, requests in VERDICTS.items())
    either = ingress("nginx", f"auth-url: {AUTH_URL}, auth-response-headers: X-User, allowlist-source-range: {CLIENT}, satisfy: any")
    yield Case("auth/satisfy: any", [either], [get("/", "X-User: forged", source=source, auth=respond(status))
                                               for source in [CLIENT, STRANGER] for status in [200, 401, 403, 500]])
    paths = "Exact /signed signed, Exact /self self-signed, Exact /mutual mutual, Exact /plain a"
    for notes in ["", "proxy-ssl-secret: shop/client", VERIFIED + "backend.test", VERIFIED + "wrong.test"]:
        yield Case(f"transport/HTTPS {notes}", [ingress("nginx", f"backend-protocol: HTTPS, {notes}", paths)],
                   gets("/signed /self /mutual /plain"), may_serve_nothing="wrong" in notes)


def error_pages() -> Iterator[Case]:
    paths = "Prefix / a, Prefix /empty empty, Prefix /down down"
    yield Case("annotation/default-backend", [ingress("nginx", "default-backend: b", paths)],
               [*gets("/ /empty/x?q /down"), get(backend=respond(503)), get("/empty", method="PUT", body=b"x" * 100_000)])
    notes = f"default-backend: errors, custom-http-errors: '401,403, 404,502', denylist-source-range: {STRANGER}"
    yield Case("annotation/custom-http-errors", [ingress("nginx", notes, paths)], [
        *(get("/a?b=c", "Accept: text/html", "X-Code: 1", backend=respond(status, "X-A: 1")) for status in [200, 404, 500]),
        get("/down", method="DELETE"), get(source=STRANGER), get(backend=respond(401, "WWW-Authenticate: Bearer"))])


def client_certificates() -> Iterator[Case]:
    forged = ("Ssl-Client-Verify: SUCCESS", "Ssl-Client-Subject-Dn: CN=root")
    requests = [get(path, *forged, **options) for path in ["/", "/other"] for options in [
        {}, {"tls": True}, {"tls": True, "certificate": "client"}, {"tls": True, "certificate": "intruder"}]]
    other = ingress("nginx", "ssl-redirect: false", "Prefix /other b", "CASE-2")
    for notes in ["auth-tls-verify-depth: 2", "auth-tls-pass-certificate-to-upstream: true", "auth-tls-verify-client: optional",
                  "auth-tls-verify-client: off"]:
        fronted = [] if "off" in notes else [get("/other", tls=True, server_name="unknown.test")]
        yield Case(f"mutual/{notes}", [other, ingress("nginx", f"auth-tls-secret: shop/ca, {notes}", tls=tls_entry())], requests + fronted)


def traefik() -> Iterator[Case]:
    for notes in ["router.entrypoints: web", "router.entrypoints: websecure", "router.entrypoints: 'web, websecure'",
                  "router.entrypoints: 'web,unknown'", "router.tls: true", "router.tls: false",
                  "router.entrypoints: websecure, router.tls: true"]:
        yield Case(f"annotation/{notes}", [ingress("traefik", notes, tls=tls_entry())], BOTH_PORTS)
    for notes in ["router.entrypoints: unknown", "router.entrypoints: web, router.tls: true", "router.middlewares: CASE",
                  "router.middlewares: shop-missing@kubernetescrd", "router.middlewares: auth@file", "router.middlewares: shop-CASE"]:
        items = [ingress("traefik", notes, tls=tls_entry()), custom("Middleware", "addPrefix: {prefix: /v1}")]
        yield Case(f"invalid/{notes}", items, BOTH_PORTS, may_serve_nothing=True)
    yield Case("annotation/unknown entry point beside a good Ingress",
               [ingress("traefik", "router.entrypoints: webs"), ingress("traefik", "", "Prefix / b", "CASE-2")], [get()])
    for matcher, path in [("Path", "/app"), ("PathPrefix", "/app"), ("PathRegexp", "/[xy]$")]:
        item = ingress("traefik", f"router.pathmatcher: {matcher}", f"ImplementationSpecific {path} a")
        yield Case(f"annotation/router.pathmatcher: {matcher}", [item], PATHS)
    for priority in [-1, 1, 45, 60, 1000]:
        items = [ingress("traefik", f"router.priority: {priority}"), ingress("traefik", "", "Prefix /app b", "CASE-2")]
        yield Case(f"annotation/router.priority: {priority}", items, gets("/ /app"))
    sticky = "service.sticky.cookie: true, service.sticky.cookie.name: sticky"
    attributes = "service.sticky.cookie.secure: true, service.sticky.cookie.maxage: 9"
    for notes in ["service.passhostheader: false", sticky, f"{sticky}, {attributes}"]:
        yield Case(f"annotation/{notes}", [ingress("traefik", "", "Prefix / CASE"), *service("CASE", "a", annotations=notes)], [get()])
    items = [ingress("traefik", "router.middlewares: other-CASE@kubernetescrd"),
             custom("Middleware", "addPrefix: {prefix: /v1}", namespace="other")]
    yield Case("annotation/Middleware of another namespace", items, [get()])
