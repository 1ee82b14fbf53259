"""Configures a plain nginx as ingress-nginx 1.15 would with an empty ConfigMap. Directives replace what it does in Lua."""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import parse_qs, quote, urlsplit

from model import BACKEND, PROXIES, Object
from objects import PREFIXES

# Annotation: directive and default.
SETTINGS = {
    "proxy-body-size": ("client_max_body_size", "1m"), "proxy-connect-timeout": ("proxy_connect_timeout", "5"),
    "proxy-read-timeout": ("proxy_read_timeout", "60"), "proxy-send-timeout": ("proxy_send_timeout", "60"),
    "proxy-buffering": ("proxy_buffering", "off"), "proxy-request-buffering": ("proxy_request_buffering", "on"),
    "proxy-http-version": ("proxy_http_version", "1.1"), "proxy-cookie-path": ("proxy_cookie_path", "off"),
    "proxy-cookie-domain": ("proxy_cookie_domain", "off"), "satisfy": ("satisfy", "all"),
}
CORS = {
    "allow-methods": "GET, PUT, POST, DELETE, PATCH, OPTIONS", "allow-credentials": "true", "expose-headers": "", "max-age": "1728000",
    "allow-headers": "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization",
}
TRANSLATED = {*SETTINGS, *(f"cors-{name}" for name in CORS), *"""
    enable-cors cors-allow-origin ssl-redirect force-ssl-redirect preserve-trailing-slash permanent-redirect permanent-redirect-code
    temporal-redirect temporal-redirect-code app-root use-regex rewrite-target x-forwarded-prefix upstream-vhost backend-protocol
    allowlist-source-range whitelist-source-range denylist-source-range auth-type auth-secret auth-secret-type auth-realm auth-url
    auth-method auth-response-headers auth-signin auth-signin-redirect-param auth-always-set-cookie auth-request-redirect auth-snippet
    proxy-ssl-secret proxy-ssl-verify proxy-ssl-name proxy-ssl-server-name limit-rpm limit-burst-multiplier default-backend
    custom-http-errors auth-tls-secret auth-tls-verify-client auth-tls-verify-depth auth-tls-pass-certificate-to-upstream""".split()}
CLIENT_HEADERS = {"X-Request-ID": "$req_id", "X-Real-IP": "$remote_addr", "X-Forwarded-For": "$remote_addr"}
BACKEND_HEADERS = CLIENT_HEADERS | {
    "Upgrade": "$http_upgrade", "Connection": "$connection_upgrade", "X-Forwarded-Host": "$http_host", "X-Forwarded-Port": "$server_port",
    "X-Forwarded-Proto": "$scheme", "X-Forwarded-Scheme": "$scheme", "X-Scheme": "$scheme", "Proxy": "",
    "X-Original-Forwarded-For": "$http_x_forwarded_for", "X-Original-Forwarded-Host": "$http_x_forwarded_host",
}
AUTH_HEADERS = CLIENT_HEADERS | {
    "Content-Length": "", "X-Forwarded-Proto": "", "X-Original-URL": "$scheme://$http_host$request_uri",
    "X-Original-Method": "$request_method", "X-Sent-From": "nginx-ingress-controller",
}
CERTIFICATE_HEADERS = {"ssl-client-verify": "$ssl_client_verify", "ssl-client-subject-dn": "$ssl_client_s_dn",
                       "ssl-client-issuer-dn": "$ssl_client_i_dn"}
HSTS = "add_header Strict-Transport-Security $hsts always;"


@dataclass
class Location:
    namespace: str
    notes: dict[str, str]
    path: str
    kind: str
    service: Object
    ingress: str

    @property
    def rewrites(self) -> bool:
        return self.notes.get("rewrite-target", self.path) != self.path

    @property
    def is_regex(self) -> bool:
        return self.rewrites or self.notes.get("use-regex") == "true"


class Translator:
    def __init__(self, directory: Path, items: list[Object]) -> None:
        self.directory = directory
        self.items = {(item["kind"], item["metadata"]["namespace"], item["metadata"]["name"]): item for item in items}
        self.zones: list[str] = []

    def server(self, host: str, locations: list[Location], certificate: str | None) -> Iterator[str]:
        address, default = PROXIES["nginx"], "" if host else "default_server"
        yield f'server {{ listen {address}:80 {default}; listen {address}:443 ssl http2 {default}; {HSTS}'
        yield f"server_name {quoted('~^[^.]+' + re.escape(host[1:]) + '$' if host.startswith('*') else host or '_')};"
        yield "ssl_certificate {0}.crt; ssl_certificate_key {0}.key;".format(self.directory / (certificate or "generated"))
        identity = ""
        if mutual := next((each.notes for each in locations if "auth-tls-secret" in each.notes), None):
            yield f"ssl_client_certificate {self.directory}/ca.crt; ssl_verify_depth {int(mutual.get('auth-tls-verify-depth', 1))};"
            yield f"ssl_verify_client {quoted(mutual.get('auth-tls-verify-client', 'on'))};"
            passes = mutual.get("auth-tls-pass-certificate-to-upstream") == "true"
            identity = set_headers(CERTIFICATE_HEADERS | ({"ssl-client-cert": "$ssl_client_escaped_cert"} if passes else {}))
        is_regex = any(location.is_regex for location in locations)
        blocks: dict[str, Location] = {}
        for location in sorted(expanded(locations), key=lambda each: (len(each.path), each.path), reverse=True):
            exact = "= " if location.kind == "Exact" else ""
            blocks.setdefault(f"~* {quoted('^' + location.path)}" if is_regex else exact + quoted(location.path), location)
        for number, (match, location) in enumerate(blocks.items()):
            if root := location.notes.get("app-root"):
                yield f"if ($uri = /) {{ return 302 {quoted('$scheme://$http_host' + root)}; }}"
            yield from auth_locations(location.notes, number)
            codes = [int(code) for code in listed(location.notes.get("custom-http-errors", ""))]
            yield from (f"location @error{number}_{code} {{ {self.error_page(location, code)} }}" for code in codes)
            yield from [f"location {match} {{ {HSTS}", identity, *cors(location.notes), *self.access(location, number)]
            yield from (f"error_page {code} = @error{number}_{code};" for code in codes)
            yield "proxy_intercept_errors on;" if codes else ""
            yield from [*redirects(location.notes, certificate is not None), *self.forwarding(location), "}"]
        yield "}" if '"/"' in blocks else "location / { return 404; } }"

    def access(self, location: Location, number: int) -> Iterator[str]:
        notes = location.notes
        yield from (f"deny {quoted(source)};" for source in listed(notes.get("denylist-source-range", "")))
        if allowed := listed(notes.get("allowlist-source-range", notes.get("whitelist-source-range", ""))):
            yield from [*(f"allow {quoted(source)};" for source in allowed), "deny all;"]
        if rate := int(notes.get("limit-rpm", 0)):
            yield f"limit_req zone=z{len(self.zones)} burst={rate * int(notes.get('limit-burst-multiplier', 5))} nodelay;"
            self.zones.append(f"limit_req_zone $binary_remote_addr zone=z{len(self.zones)}:1m rate={rate}r/m;")
        if "auth-url" in notes:
            yield f"auth_request /_auth{number}; auth_request_set $granted_cookie $upstream_http_set_cookie;"
            yield f"add_header Set-Cookie $granted_cookie {'always' if notes.get('auth-always-set-cookie') == 'true' else ''};"
            for index, name in enumerate(listed(notes.get("auth-response-headers", ""))):
                yield f"auth_request_set $auth{index} {quoted('$upstream_http_' + name.lower().replace('-', '_'))};"
                yield set_headers({name: f"$auth{index}"})
            if "auth-signin" in notes:
                yield f"error_page 401 = @signin{number};"
        if "auth-type" in notes:
            data = self.items.get(("Secret", location.namespace, notes.get("auth-secret", "").split("/")[-1]), {}).get("stringData", {})
            users = "\n".join(map(":".join, data.items())) if notes.get("auth-secret-type") == "auth-map" else data.get("auth", "")
            file = self.directory / f"users{hash(users)}"
            file.write_text(users)
            yield f"auth_basic {quoted(notes.get('auth-realm', ''))}; auth_basic_user_file {file};" if users else "return 503;"
            yield set_headers({"Authorization": ""})

    def forwarding(self, location: Location) -> Iterator[str]:
        notes, port = location.notes, self.endpoint(location) or self.default_endpoint(location)
        for name, (directive, default) in SETTINGS.items():
            yield f"{directive} {' '.join(map(quoted, notes.get(name, default).split()))};"
        yield set_headers({"Host": notes.get("upstream-vhost", "$http_host")} | BACKEND_HEADERS)
        if not port:
            yield "return 503;"
            return
        if "proxy-ssl-secret" in notes:
            yield f"proxy_ssl_trusted_certificate {self.directory}/ca.crt; proxy_ssl_verify {quoted(notes.get('proxy-ssl-verify', 'off'))};"
            yield f"proxy_ssl_certificate {self.directory}/client.crt; proxy_ssl_certificate_key {self.directory}/client.key;"
            yield f"proxy_ssl_name {quoted(notes.get('proxy-ssl-name', 'upstream_balancer'))};"
            yield f"proxy_ssl_server_name {quoted(notes.get('proxy-ssl-server-name', 'off'))};"
        if location.rewrites:
            yield f"rewrite {quoted('(?i)' + location.path)} {quoted(notes['rewrite-target'])} break;"
            if prefix := notes.get("x-forwarded-prefix"):
                yield set_headers({"X-Forwarded-Prefix": prefix})
        yield f"proxy_pass {'https' if notes.get('backend-protocol', '').upper() == 'HTTPS' else 'http'}://{BACKEND}:{port};"

    def error_page(self, location: Location, code: int) -> str:
        headers = {
            "X-Code": str(code), "X-Format": "$http_accept", "X-Original-URI": "$request_uri", "X-Namespace": location.namespace,
            "X-Ingress-Name": location.ingress, "X-Service-Name": location.service["name"], "X-Request-ID": "$req_id",
            "X-Service-Port": str(*location.service["port"].values()), "X-Forwarded-For": "$remote_addr", "Host": "$http_host"}
        port = self.default_endpoint(location)
        return f"{set_headers(headers)} rewrite ^ / break; proxy_pass http://{BACKEND}:{port};" if port else "return 404;"

    def default_endpoint(self, location: Location) -> int | None:
        endpoints = self.items.get(("EndpointSlice", location.namespace, location.notes.get("default-backend")))
        return endpoints["ports"][0]["port"] if endpoints and endpoints["endpoints"] else None

    def endpoint(self, location: Location) -> int | None:
        service, endpoints = (self.items.get((kind, location.namespace, location.service["name"])) for kind in ["Service", "EndpointSlice"])
        if not service or not endpoints or not endpoints["endpoints"]:
            return None
        wanted = set(location.service["port"].values())
        return endpoints["ports"][0]["port"] if any(wanted & set(port.values()) for port in service["spec"]["ports"]) else None


def configuration(directory: Path, items: list[Object], targets: set[str]) -> str:
    """The content of the `http` block. nginx cannot escape a variable, so a map lists the escaped form of all `targets`."""
    translator = Translator(directory, items)
    hosts: dict[str, list[Location]] = defaultdict(list, {"": []})
    certificates: dict[str, str] = {}
    for item in (item for item in items if item["kind"] == "Ingress"):
        namespace, owner, spec, notes = item["metadata"]["namespace"], item["metadata"]["name"], item["spec"], notes_of(item)
        for rule in spec.get("rules", [{}]):
            paths = rule.get("http", {}).get("paths", [])
            fallback = [{"pathType": "Prefix", "backend": spec["defaultBackend"]}] if "defaultBackend" in spec else []
            for path in paths + fallback:
                location = Location(namespace, notes, path.get("path") or "/", path["pathType"], path["backend"]["service"], owner)
                hosts[rule.get("host", "")].append(location)
        for entry in spec.get("tls", []):
            name = entry["secretName"] if ("Secret", namespace, entry.get("secretName")) in translator.items else ""
            certificates = dict.fromkeys(entry.get("hosts", []), name) | certificates
    servers = [line for host, locations in hosts.items() for line in translator.server(host, locations, certificates.get(host))]
    escapes = [f"{quoted('~^' + re.escape(target) + '$')} {quoted(quote(target, safe=''))};" for target in targets if len(target) < 200]
    return "\n".join([
        "server_names_hash_bucket_size 256; proxy_headers_hash_bucket_size 128; port_in_redirect off; proxy_redirect off;",
        "ssl_protocols TLSv1.2 TLSv1.3; proxy_ssl_session_reuse off;",
        'map $http_upgrade $connection_upgrade { default upgrade; "" ""; }',
        'map $http_x_request_id $req_id { default $http_x_request_id; "" $request_id; }',
        'map $scheme $hsts { https "max-age=31536000; includeSubDomains"; }',
        "map $request_uri $trimmed_uri { default $request_uri; ~^(?<start>.*)/$ $start; }",
        "map $request_uri $escaped_request_uri {", *escapes, "}", *translator.zones, *servers])


def notes_of(item: Object) -> dict[str, str]:
    prefix = PREFIXES["nginx"]
    return {key.removeprefix(prefix): value for key, value in item["metadata"]["annotations"].items() if key.startswith(prefix)}


def expanded(locations: list[Location]) -> Iterator[Location]:
    """A Prefix matches whole segments: it becomes a location with a final slash, and an exact one."""
    exact = {location.path for location in locations if location.kind == "Exact"}
    for location in locations:
        if location.kind != "Prefix" or location.path == "/" or location.is_regex:
            yield location
            continue
        yield replace(location, path=location.path.removesuffix("/") + "/")
        if location.path not in exact:
            yield replace(location, kind="Exact")


def auth_locations(notes: dict[str, str], number: int) -> Iterator[str]:
    if "auth-url" not in notes:
        return
    url = urlsplit(notes["auth-url"])
    yield f"location = /_auth{number} {{ internal; proxy_pass_request_body off; proxy_http_version 1.1; client_max_body_size 0;"
    yield set_headers({"Host": url.hostname or "", "X-Auth-Request-Redirect": notes.get("auth-request-redirect", "$request_uri")})
    yield set_headers(AUTH_HEADERS)
    if method := notes.get("auth-method"):
        yield f"proxy_method {quoted(method)};" + set_headers({"X-Original-URI": "$request_uri", "X-Scheme": "$scheme"})
    # Only these directives, because a manifest is not trusted to configure a process of root.
    yield set_headers(dict(re.findall(r'proxy_set_header\s+([\w-]+)\s+"?([^";]*)"?;', notes.get("auth-snippet", ""))))
    yield f"set $authority {quoted(url._replace(netloc=f'{BACKEND}:{url.port}').geturl())}; proxy_pass $authority; }}"
    if signin := notes.get("auth-signin"):
        parameter, query = notes.get("auth-signin-redirect-param", "rd"), parse_qs(urlsplit(signin).query)
        if parameter not in query:
            signin += f"{'&' if query else '?'}{parameter}=$scheme://$http_host$escaped_request_uri"
        yield from [f"location @signin{number} {{ {HSTS} add_header Set-Cookie $granted_cookie;", *cors(notes)]
        yield f"return 302 {quoted(signin)}; }}"


def cors(notes: dict[str, str]) -> Iterator[str]:
    if notes.get("enable-cors") != "true":
        return
    origins = listed(notes.get("cors-allow-origin", "*"))
    values = {name: notes.get(f"cors-{name}", default) for name, default in CORS.items()}
    values = {name: value for name, value in values.items() if value != "false"}
    values["allow-origin"] = "*" if origins == ["*"] else "$http_origin"
    pattern = "" if origins == ["*"] else "|".join(re.escape(origin).replace(r"\*", "[a-z0-9-]+") for origin in origins)
    yield from (f"add_header Access-Control-{name.title()} $cors{index} always;" for index, name in enumerate(values))
    yield f"if ($http_origin ~* {quoted(f'({pattern})$')}) {{ set $cors_method $request_method;"
    yield from (f"set $cors{index} {quoted(value)};" for index, value in enumerate(values.values()))
    yield "} if ($cors_method = OPTIONS) { return 204; }"


def redirects(notes: dict[str, str], has_tls: bool) -> Iterator[str]:
    for name, code in [("temporal-redirect", 302), ("permanent-redirect", 301)]:
        if name in notes:
            yield f"return {int(notes.get(name + '-code', code))} {quoted(notes[name])};"
    if notes.get("force-ssl-redirect") == "true" or has_tls and notes.get("ssl-redirect") != "false":
        uri = "$request_uri" if notes.get("preserve-trailing-slash") == "true" else "$trimmed_uri"
        yield f"if ($scheme = http) {{ return 308 https://$host{uri}; }}"


def set_headers(headers: dict[str, str]) -> str:
    return " ".join(f"proxy_set_header {quoted(name)} {quoted(value)};" for name, value in headers.items())


def listed(text: str) -> list[str]:
    return text.replace(",", " ").split()


def quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
