"""HTTP/1 messages, read and written without the normalization that libraries apply."""

import hashlib
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from model import Observation
from objects import CERTIFICATES


@dataclass
class Head:
    start: list[str]
    headers: list[tuple[str, str]]

    def get(self, name: str) -> str:
        return "\n".join(value for key, value in self.headers if key.lower() == name)

    def observed(self, spelling: bool) -> Observation:
        values = {f"header.{name.lower()}": self.get(name.lower()) for name, _ in self.headers}
        return values | {f"spelling.{name.lower()}": name for name, _ in self.headers if spelling}


def read_line(stream: BinaryIO) -> str:
    line = stream.readline()
    if not line:
        raise EOFError
    return line.decode("latin-1").rstrip("\r\n")


def read_head(stream: BinaryIO) -> Head:
    head = Head(read_line(stream).split(" "), [])
    while line := read_line(stream):
        name, _, value = line.partition(":")
        head.headers.append((name, value.strip(" \t")))
    return head


def read_body(stream: BinaryIO, head: Head, until_close: bool) -> bytes:
    if head.get("transfer-encoding"):
        chunks = []
        while size := int(read_line(stream), 16):
            chunks.append(stream.read(size + 2)[:-2])
        while read_line(stream):
            pass
        return b"".join(chunks)
    length = int(head.get("content-length") or (-1 if until_close else 0))
    body = stream.read(length)
    if len(body) < length:
        raise EOFError
    return body


def message(lines: Iterable[str], body: bytes = b"", chunked: bool = False) -> bytes:
    if chunked:
        chunks = [body[start:start + 16384] for start in range(0, len(body), 16384)]
        body = b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in [*chunks, b""])
    return "\r\n".join([*lines, "", ""]).encode() + body


def digest(body: bytes) -> str:
    return body.decode("latin-1") if len(body) < 40 else f"{len(body)} bytes, {hashlib.sha256(body).hexdigest()[:8]}"


def peer_name(connection: ssl.SSLSocket, directory: Path) -> str:
    der = connection.getpeercert(binary_form=True)
    known = (name for name in CERTIFICATES if ssl.PEM_cert_to_DER_cert((directory / f"{name}.crt").read_text()) == der)
    return next(known, "generated" if der else "none")
