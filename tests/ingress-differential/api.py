"""A client of the API server that creates and deletes objects over one connection."""

import json
import ssl
from collections.abc import Iterable
from contextlib import closing
from http.client import HTTPSConnection
from urllib.parse import quote

from model import PROXIES, Object


class Api:
    def __init__(self, context: ssl.SSLContext) -> None:
        self.connection = HTTPSConnection(PROXIES["coracle"], 6443, context=context, timeout=120)

    def apply(self, items: Iterable[Object]) -> dict[str, str]:
        """Returns the error for the path of each object that was refused."""
        with closing(self.connection):
            results = {path_of(item): self.call("PATCH", path_of(item) + "?fieldManager=differential&force=true", item) for item in items}
        return {path: error for path, error in results.items() if error}

    def require(self, items: Iterable[Object]) -> None:
        if errors := self.apply(items):
            raise SystemExit(f"the API server refused objects: {errors}")

    def delete(self, paths: Iterable[str]) -> None:
        with closing(self.connection):
            for path in paths:
                if error := self.call("DELETE", path, None):
                    raise SystemExit(f"failed to delete {path}: {error}")

    def call(self, method: str, path: str, body: Object | None) -> str:
        headers = {"Content-Type": "application/apply-patch+yaml"} if body else {}
        self.connection.request(method, path, json.dumps(body) if body else None, headers)
        response = self.connection.getresponse()
        text = response.read().decode()
        return f"{response.status} {text[:400]}" if response.status >= 300 else ""


def path_of(item: Object) -> str:
    version, metadata = item["apiVersion"], item["metadata"]
    scope = f"namespaces/{quote(str(metadata['namespace']), safe='')}/" if "namespace" in metadata else ""
    plural = item["kind"].lower() + ("es" if item["kind"].endswith("s") else "s")
    return f"/{'api' if version == 'v1' else 'apis'}/{version}/{scope}{plural}/{quote(str(metadata['name']), safe='')}"
