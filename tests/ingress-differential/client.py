"""Sends a request to one proxy and collects what every party saw."""

import gzip
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from io import BytesIO
from pathlib import Path

import wire
from hosts import eventually
from mocks import Mocks
from model import PROXIES, Observation, Request

TIMEOUT = 20
MIRROR_TIMEOUT = 3


def observe(mocks: Mocks, proxy: str, request: Request, label: str) -> Observation:
    def named(text: str) -> str:
        return text.replace("CASE", label)

    given = {line.partition(":")[0].lower() for line in request.headers}
    defaults = {"Host": request.host, "User-Agent": "differential", "Accept-Encoding": "identity"}
    headers = [*(f"{name}: {value}" for name, value in defaults.items() if value and name.lower() not in given), *request.headers]
    server_name = request.host.partition(":")[0] if request.server_name is None else request.server_name
    request = replace(request, target=named(request.target), headers=tuple(map(named, headers)), server_name=named(server_name),
                      port=request.port or (443 if request.tls else 80))
    seen = mocks.expect(request)
    if request.copies > 1:
        with ThreadPoolExecutor(min(request.copies, 4)) as pool:
            results = pool.map(lambda _: send(PROXIES[proxy], request, mocks.directory), range(request.copies))
            outcomes = {f"{result['status']} {result.get('header.served-by', 'proxy')}" for result in results}
        return {"client.status": ", ".join(sorted(outcomes))} | ({"backend.server": "any"} if "backend.server" in seen else {})
    result = send(PROXIES[proxy], request, mocks.directory)
    if request.mirrored:
        with suppress(TimeoutError):
            eventually("the mirror receives the request", lambda: "mirror.server" in seen, MIRROR_TIMEOUT, interval=0.02)
    return {key: value.replace(label, "CASE") for key, value in (seen | {f"client.{key}": result[key] for key in result}).items()}


def send(address: str, request: Request, directory: Path) -> Observation:
    try:
        return send_http2(address, request) if request.version == "2" else send_http1(address, request, directory)
    except TimeoutError:
        return {"status": "timeout"}
    except (OSError, EOFError):
        return {"status": "closed"}


def send_http1(address: str, request: Request, directory: Path) -> Observation:
    with ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection((address, request.port), TIMEOUT, (request.source, 0)))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(request.preamble.encode())
        seen = {}
        if request.tls:
            secure = tls_context(request, directory).wrap_socket(connection, server_hostname=request.server_name or None)
            connection = stack.enter_context(secure)
            seen = {"certificate": wire.peer_name(secure, directory), "tls": f"{secure.version()} {secure.selected_alpn_protocol()}"}
            if secure.selected_alpn_protocol() == "h2":
                return seen | {"status": "negotiated"}
        framing = ["Transfer-Encoding: chunked"] if request.chunked else [f"Content-Length: {len(request.body)}"] if request.body else []
        lines = [f"{request.method} {request.target} HTTP/{request.version}", *request.headers, *framing]
        # A proxy may respond and close before it has read the body.
        with suppress(ConnectionError):
            connection.sendall(wire.message(lines, request.body, request.chunked))
        stream = stack.enter_context(connection.makefile("rb"))
        while (head := wire.read_head(stream)).start[1] == "100":
            pass
        if head.start[1] == "101":
            connection.sendall(b"ping\n")
            return seen | described(request, head, stream.readline())
        is_empty = request.method == "HEAD" or head.start[1] in ("204", "304")
        return seen | described(request, head, b"" if is_empty else wire.read_body(stream, head, until_close=True))


def send_http2(address: str, request: Request) -> Observation:
    command = ["curl", "-qsik", "--noproxy", "*", "--http2", "--max-time", str(TIMEOUT), "--interface", request.source,
               "--connect-to", f"::{address}:{request.port}", "-X", request.method, "--request-target", request.target,
               *(f"-H{line}" for line in request.headers), f"https://{request.server_name}/"]
    upload = ["-T", "-"] if request.chunked else ["--data-binary", "@-"] if request.body else []
    stream = BytesIO(subprocess.run([*command, *upload], input=request.body, capture_output=True, check=False).stdout)
    head = wire.read_head(stream)
    return {"version": head.start[0]} | described(request, head, stream.read())


def described(request: Request, head: wire.Head, body: bytes) -> Observation:
    if head.get("content-encoding") == "gzip":
        body = gzip.decompress(body)
    return {"status": head.start[1], "body": wire.digest(body)} | head.observed(request.spelling)


def tls_context(request: Request, directory: Path) -> ssl.SSLContext:
    """Accepts any certificate, because the one that a proxy presents is part of the observation."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if request.alpn:
        context.set_alpn_protocols(request.alpn)
    if request.tls12:
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(request.tls12)
    if request.certificate:
        context.load_cert_chain(directory / f"{request.certificate}.crt", directory / f"{request.certificate}.key")
    return context
