"""Backends and authentication servers, which record what they receive and respond as the current request prescribes."""

import socket
import ssl
import time
from contextlib import suppress
from io import BufferedReader
from pathlib import Path
from threading import Thread
from weakref import WeakKeyDictionary

import wire
from model import BACKEND, SERVERS, TLS_SERVERS, Observation, Request, Response

ROLES = {"auth": "auth", "auth-tls": "auth", "errors": "errors", "mirror": "mirror"}
PROXY_V2 = b"\r\n\r\n\0\r\nQUIT\n"


class Mocks:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.server_names: WeakKeyDictionary[socket.socket, str | None] = WeakKeyDictionary()
        self.expect(Request())
        for name, port in SERVERS.items():
            if name != "down":
                Thread(target=self.accept, args=(name, socket.create_server((BACKEND, port))), daemon=True).start()

    def expect(self, request: Request) -> Observation:
        """Returns the observation that the servers fill in from now on."""
        self.current: tuple[Request, Observation] = request, {}
        return self.current[1]

    def accept(self, name: str, listener: socket.socket) -> None:
        context = None
        if name in TLS_SERVERS:
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=self.directory / "ca.crt")
            context.load_cert_chain(self.directory / f"{name}.crt", self.directory / f"{name}.key")
            context.verify_mode = ssl.CERT_REQUIRED if name == "mutual" else ssl.CERT_OPTIONAL
            context.sni_callback = lambda connection, server_name, _: self.server_names.update({connection: server_name})
        while True:
            Thread(target=self.serve, args=(name, listener.accept()[0], context), daemon=True).start()

    def serve(self, name: str, plain: socket.socket, context: ssl.SSLContext | None) -> None:
        with (
            suppress(OSError, EOFError),
            context.wrap_socket(plain, server_side=True) if context else plain as connection,
            connection.makefile("rb") as stream,
        ):
            facts = {"server": name} | read_proxy_header(stream)
            if isinstance(connection, ssl.SSLSocket):
                facts |= {"certificate": wire.peer_name(connection, self.directory), "sni": self.server_names.get(connection) or ""}
            while stream.peek(1)[:1].isalpha() and self.exchange(connection, stream, facts):
                pass

    def exchange(self, connection: socket.socket, stream: BufferedReader, facts: Observation) -> bool:
        """Returns whether the connection stays open. A request counts only once its body is complete."""
        head = wire.read_head(stream)
        request, seen = self.current
        role = ROLES.get(facts["server"], "backend")
        if head.get("expect"):
            connection.sendall(wire.message(["HTTP/1.1 100 Continue"]))
        body = wire.read_body(stream, head, until_close=False)
        received = {"method": head.start[0], "target": " ".join(head.start[1:-1]), "body": wire.digest(body)}
        seen.update({f"{role}.{key}": value for key, value in (facts | received | head.observed(request.spelling)).items()})
        response = {"backend": request.backend, "auth": request.auth}.get(role, Response(body=b"sorry", content_type="text/html"))
        time.sleep(response.delay)
        if response.framing != "none":
            connection.sendall(encode(response, facts["server"], head.start[0]))
        if response.status == 101:
            connection.sendall(stream.readline().upper())
        return response.status != 101 and response.framing in ("length", "chunked") and head.get("connection") != "close"


def encode(response: Response, server: str, method: str) -> bytes:
    lines = [f"HTTP/1.1 {response.status} Status", f"Served-By: {server}", *response.headers]
    if response.status in (101, 204, 304):
        return wire.message(lines)
    if response.content_type:
        lines.append(f"Content-Type: {response.content_type}")
    length = f"Content-Length: {len(response.body) + (response.framing == 'truncated')}"
    lines.append({"chunked": "Transfer-Encoding: chunked", "close": "Connection: close"}.get(response.framing, length))
    return wire.message(lines) if method == "HEAD" else wire.message(lines, response.body, response.framing == "chunked")


def read_proxy_header(stream: BufferedReader) -> Observation:
    start = stream.peek(16)
    if start.startswith(b"PROXY "):
        return {"proxy-protocol": "1 " + wire.read_line(stream).split()[2]}
    if start.startswith(PROXY_V2):
        return {"proxy-protocol": "2 " + socket.inet_ntoa(stream.read(int.from_bytes(stream.read(16)[14:]))[:4])}
    return {}
