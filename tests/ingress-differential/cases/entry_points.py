"""Values of the HelmChartConfig `traefik`. Traefik gets the flags that its chart makes of them."""

from collections.abc import Iterator

import yaml
from model import BACKEND, CLIENT, HOST, PROXIES, SERVERS, STRANGER, Case, Object, Request, get, post
from objects import AUTH_URL, custom, flow, ingress, resource, route, rule, tls_entry

from cases.common import BOTH_PORTS, FORGED, PATHS
from cases.middlewares import behind

WEB = "--entryPoints.web."


def configured(name: str, values: str, flags: list[str], items: list[Object], requests: list[Request]) -> Case:
    content = yaml.safe_dump(flow(values) or {"additionalArguments": flags})
    chart = resource("HelmChartConfig", "traefik", "kube-system", spec={"valuesContent": content})
    return Case(f"values/{name}", [chart, *items], requests, group=f"values {name}", traefik_flags=flags)


def cases() -> Iterator[Case]:
    site = [ingress("traefik", tls=tls_entry())]
    flags = [f"{WEB}http.redirections.entryPoint.to=:443", f"{WEB}http.redirections.entryPoint.scheme=https"]
    requests = [*BOTH_PORTS, post(1), get("/a%2Fb", host=f"{HOST}:80"), get(host="unknown.test")]
    values = "ports: {web: {http: {redirections: {entryPoint: {to: websecure, scheme: https, permanent: true}}}}}"
    yield configured("redirect", values, flags, site, requests)
    yield configured("temporary redirect", "", [*flags, f"{WEB}http.redirections.entryPoint.permanent=false"], site, requests)
    yield configured("default Middleware", "ports: {websecure: {http: {middlewares: [kube-system-all@kubernetescrd]}}}",
                     ["--entryPoints.websecure.http.middlewares=kube-system-all@kubernetescrd"],
                     [custom("Middleware", "addPrefix: {prefix: /all}", "all", "kube-system"), *behind("addPrefix: {prefix: /own}")],
                     BOTH_PORTS)
    yield configured("allowCrossNamespace", "providers: {kubernetesCRD: {allowCrossNamespace: true}}",
                     ["--providers.kubernetescrd.allowCrossNamespace=true"],
                     [custom("Middleware", "addPrefix: {prefix: /v1}", namespace="other"),
                      route(rule(target="b", options="namespace: other", middlewares=[flow("name: CASE, namespace: other")]))], [get()])
    yield configured("strictPrefixMatching", "providers: {kubernetesIngress: {strictPrefixMatching: true}}",
                     ["--providers.kubernetesingress.strictPrefixMatching=true"], [ingress("traefik", "", "Prefix /app a")], PATHS)
    stream = route(rule(f"HostSNI(`tcp{HOST}`)", "self-signed", "tls: true"), kind="IngressRouteTCP",
                   spec="entryPoints: [websecure], tls: {secretName: wildcard}")
    yield configured("insecureSkipVerify", "", ["--serversTransport.insecureSkipVerify=true"],
                     [route(rule(target="self-signed", options="scheme: https")), stream], [get(), get(tls=True, host=f"tcp{HOST}")])
    port = SERVERS["a"]
    external = [custom("Service", f"type: ExternalName, externalName: {BACKEND}, ports: [{{port: {port}}}]"),
                route(rule(target="CASE", options=f"port: {port}, passHostHeader: false")),
                ingress("traefik", "", f"Prefix /a CASE:{port}")]
    flags = [f"--providers.kubernetes{name}.allowExternalNameServices=true" for name in ["crd", "ingress"]]
    yield configured("ExternalName", "", flags, external, [get(), get("/a")])
    values = "ports: {extra: {port: 2222, exposedPort: 2222, expose: {default: true}, protocol: TCP}}"
    for name, items in {"HTTP": [route(spec="entryPoints: [extra]")], "every route": site,
                        "TCP": [route(rule("HostSNI(`*`)"), spec="entryPoints: [extra]", kind="IngressRouteTCP")]}.items():
        yield configured(f"port for {name}", values, [f"--entryPoints.extra.address={PROXIES['traefik']}:2222"], items,
                         [get(), get(port=2222, host=f"{HOST}:2222")])
    yield from fronts(site)


def fronts(site: list[Object]) -> Iterator[Case]:
    requests = [get(), get("/", *FORGED), get("/", *FORGED, source=STRANGER), get("/", "X-Forwarded-For: 192.0.2.7, 198.51.100.1")]
    values, flags = f"ports: {{web: {{forwardedHeaders: {{trustedIPs: [{CLIENT}]}}}}}}", [f"{WEB}forwardedHeaders.trustedIPs={CLIENT}"]
    for name, items in {
        "alone": site, "redirect": behind("redirectScheme: {scheme: https}"),
        "allowed peer": behind(f"ipAllowList: {{sourceRange: [{STRANGER}, 192.0.2.7]}}"),
        "depth": behind("ipAllowList: {sourceRange: [192.0.2.7], ipStrategy: {depth: 1}}"),
        "excludedIPs": behind("ipAllowList: {sourceRange: [192.0.2.7], ipStrategy: {excludedIPs: [198.51.100.0/24]}}"),
        "forwardAuth": behind(f"forwardAuth: {{address: {AUTH_URL}, trustForwardHeader: true}}"),
    }.items():
        case = configured("trustedIPs", values, flags, items, [*requests, get("/", *FORGED, tls=True)])
        case.name += f", {name}"
        yield case
    header = "PROXY TCP4 192.0.2.7 192.0.2.1 40000 80\r\n"
    yield configured("proxyProtocol", f"ports: {{web: {{proxyProtocol: {{trustedIPs: [{CLIENT}]}}}}}}",
                     [f"{WEB}proxyProtocol.trustedIPs={CLIENT}"], site, [get(), get(preamble=header), get(source=STRANGER)])
