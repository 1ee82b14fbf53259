"""Every type of Middleware, alone and in pairs."""

from collections.abc import Iterator
from itertools import permutations

from model import CLIENT, HOST, NETWORK, SERVERS, STRANGER, Case, Object, get, gets, post, respond
from objects import AUTH_URL, PASSWORD_HASH, basic, custom, ingress, route, rule, secret, tls_entry

from cases.common import AUTHENTICATIONS, BOTH_PORTS, ESCAPES, FORGED, LOGINS, ORIGINS, PATHS, SOURCES, UPLOADS, VERDICTS

GZIP, PAGE = "Accept-Encoding: gzip", b"text " * 1000
COMPRESSIBLE = [
    get("/", GZIP), get(backend=respond(body=PAGE)), get("/", "Accept-Encoding: gzip;q=0", backend=respond(body=PAGE)),
    get("/", GZIP, method="HEAD", backend=respond(body=PAGE)),
    *(get("/", GZIP, backend=response) for response in [
        respond(200, 'ETag: "a"', "Accept-Ranges: bytes", "Vary: Cookie", body=PAGE), respond(404, body=PAGE, framing="chunked"),
        respond(200, "Content-Encoding: br", body=PAGE), respond(206, "Content-Range: bytes 0-4999/9000", body=PAGE), respond(204),
        *(respond(body=PAGE, content_type=kind) for kind in ["text/html; charset=utf-8", "image/jpeg", "text/event-stream"])]),
]
ERROR_PAGES = "service: {name: errors, port: 80}"
SINGLE = [
    (PATHS + ESCAPES, [
        "stripPrefix: {prefixes: [/app]}", "stripPrefix: {prefixes: [/app/]}", "stripPrefix: {prefixes: [/app, /app/x, /other]}",
        "stripPrefix: {prefixes: [/app], forceSlash: false}", "stripPrefixRegex: {regex: ['/[a-z]+/']}",
        "stripPrefixRegex: {regex: ['^/ap+', /x]}", "addPrefix: {prefix: /v1}", "addPrefix: {prefix: /v1/}", "replacePath: {path: /new}",
        "replacePath: {path: /a%2Fb}", "replacePathRegex: {regex: '^/app/(.*)', replacement: /v1/$1}",
        "replacePathRegex: {regex: p, replacement: q}", "replacePathRegex: {regex: '^/app(?P<rest>/.*)', replacement: '${rest}x'}",
        "redirectRegex: {regex: '^http://([^/]+)/app/(.*)', replacement: 'https://www.${1}/${2}'}"]),
    ([*BOTH_PORTS, get(), post(1), get(method="HEAD"), get("/a%2Fb", host=f"{HOST}:8080"), get("/", *FORGED)], [
        "redirectScheme: {scheme: https}", "redirectScheme: {scheme: https, permanent: true}", "redirectScheme: {scheme: http}",
        "redirectScheme: {scheme: https, port: '8443'}", "redirectScheme: {scheme: https, port: '443'}",
        "redirectRegex: {regex: '^https?://[^/]+/$', replacement: /admin/, permanent: true}",
        "redirectRegex: {regex: example, replacement: sample}", "redirectRegex: {regex: '^https?://(.*)', replacement: 'https://$1'}"]),
    (SOURCES, [
        f"ipAllowList: {{sourceRange: [{CLIENT}]}}", f"ipWhiteList: {{sourceRange: ['fd00::/8', {NETWORK}.1/28]}}",
        f"ipAllowList: {{sourceRange: [{CLIENT}/32], rejectStatusCode: 404}}",
        f"ipAllowList: {{sourceRange: [{CLIENT}], ipStrategy: {{depth: 0}}}}"]),
    (LOGINS, ["basicAuth: {secret: users}", "basicAuth: {secret: users, realm: Staff, removeHeader: true, headerField: X-User}"]),
    ([*BOTH_PORTS, get("/", "X-A: client", "X-B: client", backend=respond(500, "X-A: own", "X-B: own", "X-Frame-Options: own"))], [
        f"headers: {{{fields}}}" for fields in [
            "customRequestHeaders: {X-A: set, X-B: ''}", "customResponseHeaders: {X-A: set, X-B: ''}",
            "customRequestHeaders: {Host: inner.test}", "customRequestHeaders: {X-Forwarded-Proto: https, X-Forwarded-Port: '443'}",
            "stsSeconds: 60", "stsSeconds: 60, stsIncludeSubdomains: true, stsPreload: true, forceSTSHeader: true",
            "frameDeny: true, contentTypeNosniff: true, browserXssFilter: true",
            "frameDeny: true, customFrameOptionsValue: SAMEORIGIN, customBrowserXSSValue: '0'",
            "contentSecurityPolicy: a, contentSecurityPolicyReportOnly: b, referrerPolicy: same-origin, permissionsPolicy: camera=()",
            "stsSeconds: 60, isDevelopment: true", "stsSeconds: 60, sslProxyHeaders: {X-A: client}", f"allowedHosts: [{HOST}]",
            "sslRedirect: true, featurePolicy: a, frameDeny: true", "hostsProxyHeaders: [X-Forwarded-Host]"]]),
    (ORIGINS, [f"headers: {{{fields}}}" for fields in [
        "accessControlAllowOriginList: ['*']", "accessControlAllowOriginListRegex: ['^https://.+[.]app[.]test$'], addVaryHeader: true",
        "accessControlAllowOriginList: [https://app.test], accessControlAllowMethods: [GET, PUT], accessControlMaxAge: 100",
        "accessControlAllowOriginList: [https://app.test], accessControlAllowCredentials: true, accessControlExposeHeaders: [X-A]",
        "accessControlAllowHeaders: ['*'], accessControlAllowMethods: [GET]"]]),
    ([*UPLOADS, get(backend=respond(body=PAGE)), get(backend=respond(body=PAGE, framing="chunked"))], [
        "buffering: {maxRequestBodyBytes: 1024}", "buffering: {memRequestBodyBytes: 1024}", "buffering: {maxResponseBodyBytes: 1024}",
        "buffering: {retryExpression: IsNetworkError() && Attempts() < 2}"]),
    (COMPRESSIBLE, [
        "compress: {}", "compress: {minResponseBodyBytes: 2}", "compress: {excludedContentTypes: [text/html, text/event-stream]}",
        "compress: {includedContentTypes: [text/html]}", "compress: {encodings: [gzip]}"]),
    ([post(5, backend=respond(500)), *(get("/a?b=c", "Cookie: a=1", backend=respond(code, "X-A: 1")) for code in [200, 404, 503])], [
        f"errors: {{status: [500-599], query: '/{{status}}.html', {ERROR_PAGES}}}", f"errors: {{status: ['404', '500'], {ERROR_PAGES}}}",
        f"errors: {{status: [400-599], query: '/start?rd={{url}}', {ERROR_PAGES}}}",
        f"errors: {{status: ['404'], statusRewrites: {{'404': 302}}, query: '/{{status}}/{{originalStatus}}', {ERROR_PAGES}}}",
        "errors: {status: ['404'], query: /, service: {name: down, port: 80}}"]),
    ([*[get("/", "X-Key: a")] * 4, get("/", "X-Key: b"), get("/", "X-Key: a", source=STRANGER)], [
        "rateLimit: {average: 0}", *(f"rateLimit: {{average: 1, period: 1h, {fields}}}" for fields in [
            "", "burst: 3", "burst: 2, sourceCriterion: {requestHost: true}", "burst: 2, sourceCriterion: {requestHeaderName: X-Key}"])]),
    ([get(copies=3, backend=respond(delay=1.5))], ["inFlightReq: {amount: 2}", "inFlightReq: {amount: 3}"]),
    ([get(), post(10), get(backend=respond(503))], [
        "retry: {attempts: 3, initialInterval: 10ms}", "circuitBreaker: {expression: NetworkErrorRatio() > 0.5}", "contentType: {}",
        "grpcWeb: {allowOrigins: ['*']}", "passTLSClientCert: {pem: true}"]),
]
REFUSING = [
    "headers: {allowedHosts: [other.test]}", f"ipAllowList: {{sourceRange: [{CLIENT}], ipStrategy: {{depth: 1}}}}",
    f"ipAllowList: {{sourceRange: [{CLIENT}], ipStrategy: {{excludedIPs: [192.0.2.1]}}}}",
    f"forwardAuth: {{address: http://down.shop.svc:{SERVERS['down']}}}",
]
INVALID = [
    "", "plugin: {bouncer: {enabled: true}}", "basicAuth: {secret: missing}", "basicAuth: {secret: wildcard}", "basicAuth: {}",
    "digestAuth: {secret: missing}", "ipAllowList: {sourceRange: []}", f"ipAllowList: {{sourceRange: [{CLIENT}, lan]}}", "forwardAuth: {}",
    "chain: {middlewares: [{name: missing}]}", "chain: {middlewares: [{name: CASE-0}]}", "redirectRegex: {regex: (, replacement: /}",
    "replacePathRegex: {regex: (, replacement: /}", "addPrefix: {}", "headers: {}", "redirectScheme: {}", "retry: {attempts: 0}",
    "addPrefix: {prefix: /a}, stripPrefix: {prefixes: [/b]}", "errors: {status: ['500'], service: {name: missing, port: 80}}",
    "compress: {includedContentTypes: [text/html], excludedContentTypes: [text/css]}",
]
FORWARD_AUTH = [
    "authResponseHeaders: [x-user, X-Groups, Authorization]", "trustForwardHeader: true", "trustForwardHeader: false",
    "authResponseHeadersRegex: ^X-(User|Groups)", "authRequestHeaders: [Cookie]", "addAuthCookiesToResponse: [session]",
    "forwardBody: true", "forwardBody: true, maxBodySize: 10", "preserveRequestMethod: true", "preserveLocationHeader: true",
    "headerField: X-User", "maxResponseBodySize: 8192", "authSigninURL: https://login.test/start",
]
# The order of these is visible: each changes or ends what the next one receives.
PAIRED = {
    "strip": "stripPrefix: {prefixes: [/app]}", "redirect": "redirectScheme: {scheme: https}", "basic": "basicAuth: {secret: users}",
    "forward": f"forwardAuth: {{address: {AUTH_URL}, trustForwardHeader: true}}", "allow": f"ipAllowList: {{sourceRange: [{CLIENT}]}}",
    "headers": "headers: {customRequestHeaders: {X-Forwarded-Proto: https}, customResponseHeaders: {X-A: set}, frameDeny: true}",
    "errors": f"errors: {{status: [401-403], query: '/sign_in?rd={{url}}', {ERROR_PAGES}}}",
}


def behind(*specs: str) -> list[Object]:
    names = ",".join(f"shop-CASE-{index}@kubernetescrd" for index in range(len(specs)))
    items = [custom("Middleware", spec, f"CASE-{index}") for index, spec in enumerate(specs)]
    return [*items, ingress("traefik", f"router.middlewares: '{names}'", tls=tls_entry())]


def cases() -> Iterator[Case]:
    for requests, specs in SINGLE:
        yield from (Case(f"middleware/{spec}", behind(spec), requests) for spec in specs)
    yield from (Case(f"middleware/{spec}", behind(spec), SOURCES, may_serve_nothing=True) for spec in REFUSING)
    yield from (Case(f"invalid/Middleware {spec}", behind(spec), [get("/", basic())], may_serve_nothing=True) for spec in INVALID)
    for name, item in {"htpasswd": secret("CASE", {"users": f"jane:{PASSWORD_HASH}\r\n"}),
                       "basic-auth": secret("CASE", {"username": "jane", "password": "secret"}, "kubernetes.io/basic-auth")}.items():
        yield Case(f"middleware/basicAuth with {name} Secret", [item, *behind("basicAuth: {secret: CASE}")], LOGINS)
    commented = [secret("CASE", {"users": f"# staff\njane:{PASSWORD_HASH}"}), *behind("basicAuth: {secret: CASE}")]
    yield Case("invalid/htpasswd with a comment", commented, [get("/", basic())], may_serve_nothing=True)
    digest = [secret("CASE", {"users": "jane:traefik:" + "0" * 32}), *behind("digestAuth: {secret: CASE}")]
    yield Case("middleware/digestAuth", digest, [get()], may_serve_nothing=True)
    yield Case("middleware/encodedCharacters", behind("encodedCharacters: {allowEncodedSlash: true}"), ESCAPES)
    yield from forward_auth()
    yield from sequences()


def forward_auth() -> Iterator[Case]:
    for fields in FORWARD_AUTH:
        yield Case(f"auth/{fields}", behind(f"forwardAuth: {{address: {AUTH_URL}, {fields}}}"), AUTHENTICATIONS)
    guarded = behind(f"forwardAuth: {{address: '{AUTH_URL}?a=b', trustForwardHeader: true, authResponseHeaders: [X-User]}}")
    yield from (Case(f"auth/{name}", guarded, [get(), *requests]) for name, requests in VERDICTS.items())
    for fields in ["", "caSecret: ca", "caSecret: tls-ca, certSecret: client", "insecureSkipVerify: true"]:
        spec = f"forwardAuth: {{address: https://auth-tls.shop.svc.cluster.local:{SERVERS['auth-tls']}, tls: {{{fields}}}}}"
        yield Case(f"auth/tls: {{{fields}}}", behind(spec), [get()], may_serve_nothing=not fields)


def sequences() -> Iterator[Case]:
    requests = [get("/app/x", basic()), get("/app/x", basic(), tls=True), get("/app/x", source=STRANGER, auth=respond(401))]
    for first, second in permutations(PAIRED, 2):
        yield Case(f"order/{first}, {second}", behind(PAIRED[first], PAIRED[second]), requests)
    parts = [custom("Middleware", f"addPrefix: {{prefix: /{name}}}", f"CASE-{name}") for name in "xy"]
    parts.append(custom("Middleware", "chain: {middlewares: [{name: CASE-y}, {name: CASE-x}]}"))
    yield Case("order/nested chain", [*parts, *behind("chain: {middlewares: [{name: CASE-x}, {name: CASE}]}")], gets("/ /a"))
    foreign = [custom("Middleware", "addPrefix: {prefix: /v1}", namespace="other"),
               *behind("chain: {middlewares: [{name: CASE, namespace: other}]}")]
    yield Case("invalid/chain to another namespace", foreign, [get()], may_serve_nothing=True)
    references = [{"name": "CASE-x", "namespace": "shop"}, {"name": "CASE"}]
    yield Case("order/IngressRoute", [*parts, route(rule(middlewares=references))], gets("/ /a"))
