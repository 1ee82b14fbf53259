"""Odd targets, headers, bodies and responses on a plain route, in both classes."""

from collections.abc import Iterator

from model import HOST, Case, get, gets, post, respond
from objects import PREFIXES, ingress, tls_entry

from cases.common import ESCAPES, FORGED

UPGRADE = ("Connection: Upgrade", "Upgrade: websocket")
MIXED_CASE = ("SOAPAction: a", "x-lower: b", "X-UPPER: c", "ETag: d")
TARGETS = {
    "dot segments": "/a/./b /a/../b /a/.. /a/... /.well-known/x", "above the root": "/../a /a/../../b", "slashes": "//a /a//b /a//",
    "escaped dots": "/a/%2e%2e/b /a%2Eb", "hidden dots": "/a/..%2Fb /a/..;/b /a/..%5Cb", "unreserved escapes": "/%41 /%7Euser /a%2db",
    "lower-case escapes": "/%c3%a4 /a%2fb", "malformed escapes": "/% /%zz /a%2", "null": "/a%00b", "control escapes": "/a%0D%0Ab /%09 /%FF",
    "delimiters": "/a;b=c /a,b /a=b&c /(a)!*'$ /[a]", "unescaped": '/a|b /{a} /a^b /a"b /a\\b /ä', "angle brackets": "/<a> /a`b",
    "queries": "/? /?a /?a=1&a=2 /?a=b+c%20d /?a=/../b /??a /?a[]=1 /?a=%zz /?a={b}|^ /?a=ä", "query with quotes": '/?a="b" /?a=<b>',
    "query with semicolon": "/?a=1;b=2", "fragment": "/a#b", "absolute": f"http://{HOST}/a?b http://unknown.test/", "relative": "a *",
    "long": f"/{'a' * 7000} /?{'a' * 7000}",
}
HEADERS = {
    "forged origin": FORGED, "Forwarded": ("Forwarded: for=192.0.2.7",), "X-Forwarded-User": ("X-Forwarded-User: jane",),
    "X-Forwarded-Prefix": ("X-Forwarded-Prefix: /x",), "repeated": ("X-A: 1", "X-A: 2"), "cookies": ("Cookie: a=1", "Cookie: b=2"),
    "empty": ("X-A:",), "padded": ("X-A: \t a  b ",), "UTF-8": ("X-A: ä",), "underscore": ("X_A: 1",), "request ID": ("X-Request-ID: 7",),
    "named in Connection": ("Connection: X-A, X-Real-Ip", "X-A: 1"), "TE": ("TE: trailers",), "Proxy": ("Proxy: http://proxy.test",),
    "Proxy-Authorization": ("Proxy-Authorization: Basic eDp5",), "range": ("Range: bytes=0-1", 'If-Range: "a"'),
    "large": ("Cookie: " + "a" * 7000,), "many": tuple(f"X-{number}: 1" for number in range(80)), "space in name": ("X-A : 1",),
    "two hosts": (f"Host: {HOST}", "Host: other.test"), "null": ("X-A: a\0b",), "negative length": ("Content-Length: -1",),
    "signed length": ("Content-Length: +0",), "two lengths": ("Content-Length: 0", "Content-Length: 1"),
    "unknown coding": ("Transfer-Encoding: gzip",), "unknown expectation": ("Expect: more",),
}
EXCHANGES = {
    "escapes": ESCAPES,
    "methods": [get(method=method) for method in ["HEAD", "OPTIONS", "DELETE", "PROPFIND"]],
    "TRACE": [get(method="TRACE")],
    "lower-case method": [get(method="get")],
    "HTTP/1.0": [get(version="1.0"), get(version="1.0", backend=respond(framing="chunked"))],
    "HTTP/2": [get("/a%2Fb?c", "Cookie: a=1", "Cookie: b=2", tls=True, version="2"), post(50_000, tls=True, version="2")],
    "HTTP/2 upload without length": [post(50_000, tls=True, version="2", chunked=True)],
    "header case": [get("/", *MIXED_CASE, spelling=True, backend=respond(200, *MIXED_CASE))],
    "header case from HTTP/2": [get("/", *MIXED_CASE, spelling=True, tls=True, version="2")],
    "empty upload": [post(0), post(0, "Content-Length: 0"), post(0, chunked=True)],
    "upload": [post(1), post(1 << 20), get(body=b"query")],
    "chunked upload": [post(10, chunked=True), post(900_000, chunked=True), get(body=b"query", chunked=True)],
    "upload above 1 MiB": [post((1 << 20) + 1)],
    "length and chunks": [post(5, "Content-Length: 5", chunked=True)],
    "100-continue": [post(2000, "Expect: 100-continue")],
    "WebSocket": [get("/", *UPGRADE, "Sec-WebSocket-Key: a2V5", tls=tls, backend=respond(101, *UPGRADE)) for tls in [False, True]],
    "declined upgrade": [get("/", *UPGRADE)],
    "statuses": [get(backend=respond(status)) for status in [201, 204, 206, 304, 401, 404, 418, 500, 503, 599]],
    "redirects": [get(backend=respond(302, f"Location: {url}")) for url in ["/x", "http://a.shop/x", "../x"]],
    "response cookies": [get(backend=respond(200, "Set-Cookie: a=1; Path=/", "Set-Cookie: b=2", "X-Empty:"))],
    "no content type": [get(backend=respond(content_type="", body=b"<html>"))],
    "no response": [get(backend=respond(framing="none"))],
    **{f"download, {framing}": [get(backend=respond(body=b"x" * 500_000, framing=framing))]
       for framing in ["length", "chunked", "close", "truncated"]},
    **{f"target, {name}": gets(targets) for name, targets in TARGETS.items()},
    **{f"header, {name}": [get("/", *headers)] for name, headers in HEADERS.items()},
}


def cases() -> Iterator[Case]:
    for reference in PREFIXES:
        item = ingress(reference, "ssl-redirect: false" if reference == "nginx" else "", tls=tls_entry())
        for name, requests in EXCHANGES.items():
            yield Case(f"message/{name}", [item], [get(), *requests], reference)
