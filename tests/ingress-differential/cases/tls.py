"""Certificates, TLSStores, TLSOptions and ServersTransports."""

from collections.abc import Iterator

from model import Case, get, gets, respond
from objects import HOST_RULE, custom, ingress, route, rule, service, tls_entry

AES128, AES256 = "ECDHE-ECDSA-AES128-GCM-SHA256", "ECDHE-ECDSA-AES256-GCM-SHA384"
HANDSHAKES = [get(tls=True, **options) for options in [
    {}, {"tls12": AES128}, {"tls12": AES256}, {"certificate": "client"}, {"certificate": "intruder"}, {"alpn": ("h2", "http/1.1")},
    {"server_name": ""}, {"server_name": "unknown.test"}]]
MUTUAL = "clientAuth: {secretNames: [ca], clientAuthType: RequireAndVerifyClientCert}"
OPTIONS = [
    "minVersion: VersionTLS12", "minVersion: VersionTLS13", "maxVersion: VersionTLS12", "sniStrict: true", "alpnProtocols: [http/1.1]",
    "cipherSuites: [TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384]", "curvePreferences: [CurveP521, CurveP384]", MUTUAL,
    "clientAuth: {secretNames: [ca]}", *(f"clientAuth: {{secretNames: [tls-ca], clientAuthType: {kind}}}" for kind in [
        "NoClientCert", "RequestClientCert", "RequireAnyClientCert", "VerifyClientCertIfGiven"]),
]
TRUSTING = [
    "insecureSkipVerify: true", "insecureSkipVerify: true, serverName: any.test, disableHTTP2: true",
    "insecureSkipVerify: true, certificatesSecrets: [client]", *(f"serverName: backend.test, {roots}" for roots in [
        "rootCAsSecrets: [ca]", "rootCAs: [{secret: tls-ca}]", "rootCAs: [{configMap: ca}]",
        "rootCAsSecrets: [ca], certificatesSecrets: [client]"]),
]
DISTRUSTING = ["serverName: backend.test", "rootCAsSecrets: [ca]", "serverName: wrong.test, rootCAsSecrets: [ca]"]


def cases() -> Iterator[Case]:
    for subject in [options, stores, transports]:
        yield from subject()


def options() -> Iterator[Case]:
    entry = route(spec="tls: {secretName: wildcard, options: {name: CASE}}")
    yield from (Case(f"tls/{spec}", [entry, custom("TLSOption", spec)], HANDSHAKES) for spec in OPTIONS)
    annotated = ingress("traefik", "router.tls: true, router.tls.options: shop-CASE@kubernetescrd", tls=tls_entry())
    yield Case("tls/router.tls.options", [annotated, custom("TLSOption", MUTUAL)], [get(), *HANDSHAKES])
    passing = route(rule(middlewares=[{"name": "CASE"}]), spec="tls: {secretName: wildcard, options: {name: CASE}}")
    items = [passing, custom("TLSOption", OPTIONS[-1]), custom("Middleware", "passTLSClientCert: {pem: true}")]
    forged = "X-Forwarded-Tls-Client-Cert: forged"
    yield Case("tls/passTLSClientCert", items, [get("/", forged, tls=True, certificate=name) for name in ["", "client"]])
    for name, items in {
        "missing": [], "without its CA": [custom("TLSOption", MUTUAL.replace("[ca]", "[missing]"))],
        "with an unknown cipher": [custom("TLSOption", "cipherSuites: [NONE]")],
    }.items():
        yield Case(f"invalid/TLSOption {name}", [entry, *items], HANDSHAKES, may_serve_nothing=True)
    for spec in ["minVersion: VersionTLS13", "sniStrict: true", MUTUAL]:
        items = [ingress("traefik", tls=tls_entry()), custom("TLSOption", spec, "default", "kube-system" if spec != MUTUAL else "shop")]
        yield Case(f"tls/default {spec}", items, HANDSHAKES, group=spec)


def stores() -> Iterator[Case]:
    exact = "exact.example.test"
    requests = [get(tls=True), get(tls=True, host=exact), get(tls=True, host="unknown.test"), get(tls=True, server_name="")]
    for spec in ["defaultCertificate: {secretName: fallback}", "defaultCertificate: {secretName: missing}",
                 "defaultCertificate: {secretName: fallback}, certificates: [{secretName: wildcard}, {secretName: exact}]"]:
        items = [route(rule(), rule(f"Host(`{exact}`)"), spec="tls: {}"), custom("TLSStore", spec, "default")]
        yield Case(f"tls/{spec}", items, requests, group=spec)
    for first, second in [("secretName: wildcard", "exact"), ("", "wildcard"), ("secretName: missing", "fallback")]:
        items = [route(spec=f"tls: {{{first}}}"), route(rule(f"Host(`{exact}`)"), spec=f"tls: {{secretName: {second}}}", name="CASE-2")]
        yield Case(f"tls/{{{first}}} beside {second}", items, requests, group=f"certificate {second}")


def transports() -> Iterator[Case]:
    servers = ["signed", "self-signed", "mutual"]
    entry = route(*(rule(f"{HOST_RULE} && Path(`/{name}`)", name, "scheme: https, serversTransport: CASE") for name in servers))
    for spec in TRUSTING + DISTRUSTING:
        yield Case(f"transport/{spec}", [entry, custom("ServersTransport", spec)], gets("/signed /self-signed /mutual"),
                   may_serve_nothing=spec in DISTRUSTING)
    insecure, note = custom("ServersTransport", TRUSTING[0]), "service.serverstransport: shop-CASE@kubernetescrd"
    for name, port, notes in [("web", 443, note), ("https-web", 80, note), ("web", 80, f"{note}, service.serversscheme: https"),
                              ("https", 443, "")]:
        items = [insecure, *service("CASE", "self-signed", {name: port}, annotations=notes)]
        yield Case(f"transport/Ingress to {name}:{port}", [*items, ingress("traefik", "", f"Prefix / CASE:{port}")], [get()],
                   may_serve_nothing=not notes)
        direct = route(rule(HOST_RULE, "CASE", f"port: {port}, serversTransport: CASE"))
        yield Case(f"transport/IngressRoute to {name}:{port}", [*items, direct], [get()], may_serve_nothing="scheme" in notes)
    items = [route(rule(options="serversTransport: CASE")), custom("ServersTransport", "forwardingTimeouts: {responseHeaderTimeout: 1s}")]
    yield Case("transport/responseHeaderTimeout", items, [get(backend=respond(delay=5))])
