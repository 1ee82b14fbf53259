"""Requests that several subjects use."""

from model import CLIENT, STRANGER, get, gets, post, respond
from objects import basic

BOTH_PORTS = [get("/x?q=1"), get("/x?q=1", tls=True)]
PATHS = gets("/ /app /app/ /app/x /app/x/y?q=1 /apple /APP/x /other")
ESCAPES = gets("/app/a%20b /app/a%2Fb /app/a%3Fb?c=%26 /app/a%25b /app/%C3%A4 /app/a+b:c@d /app/a%2Bb%3A /app/a%23b")
FORGED = ("X-Forwarded-For: 192.0.2.7", "X-Real-Ip: 192.0.2.7", "X-Forwarded-Proto: https", "X-Forwarded-Host: forged.test",
          "X-Forwarded-Port: 8443")
SOURCES = [get(), get(source=STRANGER), get("/", f"X-Forwarded-For: {CLIENT}", f"X-Real-Ip: {CLIENT}", source=STRANGER)]
LOGINS = [get(), get(method="OPTIONS"), *(get("/", header, "X-User: forged") for header in [
    basic(), basic("joe:a:b"), basic("jane:wrong"), basic("JANE:secret"), basic("jane:"), basic(":"),
    basic().replace("Basic", "basic"), "Authorization: Basic !", "Authorization: Bearer token"])]
ORIGINS = [get(), get(method="OPTIONS")] + [
    request for origin in ["https://app.test", "https://a.app.test", "https://other.test"] for request in [
        get("/", f"Origin: {origin}"),
        get("/", f"Origin: {origin}", "Access-Control-Request-Method: PUT", "Access-Control-Request-Headers: x-token", method="OPTIONS")]]
UPLOADS = [post(size, chunked=chunked) for size in [1024, 1025, 100_000] for chunked in [False, True]]
IDENTITY = respond(200, "X-User: jane", "X-Groups: staff", "X-Other: 1", "Authorization: Bearer inner", "Set-Cookie: session=new")
AUTHENTICATIONS = [
    get("/a%20b?c=d&e=%2F", "Cookie: session=old", "Authorization: Bearer outer", "Accept: text/html", auth=IDENTITY),
    get("/", "X-User: forged", "X-Groups: forged"), post(100, "Content-Type: text/plain"),
    get(auth=IDENTITY, backend=respond(404, "Set-Cookie: own=1")),
    get("/x?a=b&c=d", auth=respond(401, "WWW-Authenticate: Bearer", "Set-Cookie: state=1")),
    get(auth=respond(302, "Location: https://login.test/?rd=1", "Set-Cookie: state=1")),
]
VERDICTS = {
    **{f"status {status}": [get(auth=respond(status))] for status in [202, 204, 304, 400, 403, 404, 429, 500, 503]},
    "relative redirect": [get(auth=respond(302, "Location: /login"))],
    "no response": [get(auth=respond(framing="none"))],
    "large page": [get(auth=respond(401, body=b"x" * 200_000, framing="chunked"))],
    "forged origin": [get("/", *FORGED)],
    "methods": [get(method=method, auth=respond(status)) for method in ["HEAD", "OPTIONS", "DELETE"] for status in [200, 403]],
    "TLS": [get(tls=True), get("/", "Cookie: a=1", "Cookie: b=2", tls=True, version="2")],
    "identity named in Connection": [get("/", "Connection: X-User", auth=IDENTITY)],
    "odd paths": gets("/a/../b //a /a%2Fb /%61"),
}
