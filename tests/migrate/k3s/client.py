"""A client of the Kubernetes API, for the stand-in for k3s and for the scenarios."""

import http.client
import json
import select
import ssl
import threading
import time


class Refusal(http.client.HTTPException):
    def __init__(self, request, status, body):
        super().__init__(f"{request}: {status} {body[-600:].decode(errors='replace')}")
        self.status = status


class Client:
    def __init__(self, address, authority, identity=None, token=None, agent="k3s"):
        """`identity` is the path of a certificate and its key without their suffixes."""
        self.address, self.tls, self.local = address, ssl.create_default_context(cafile=authority), threading.local()
        self.headers = {"User-Agent": agent, **({"Authorization": f"Bearer {token}"} if token else {})}
        if identity:
            self.tls.load_cert_chain(f"{identity}.crt", f"{identity}.key")

    def request(self, method, path, body=None, retries=30):
        connection = vars(self.local).pop("connection", None)
        # An idle connection is readable only if the server has closed it.
        if not connection or not connection.sock or select.select([connection.sock], [], [], 0)[0]:
            connection = http.client.HTTPSConnection(self.address, context=self.tls, timeout=60)
        media = "application/merge-patch+json" if method == "PATCH" else "application/json"
        connection.request(method, path, body and json.dumps(body), {**self.headers, "Content-Type": media, "Accept": "application/json"})
        response = connection.getresponse()
        data = response.read()
        self.local.connection = connection
        # Upstream's response while it fills the cache of a resource.
        if response.status == 429 and retries:
            time.sleep(1)
            return self.request(method, path, body, retries - 1)
        if response.status >= 300:
            raise Refusal(f"{method} {path}", response.status, data)
        return json.loads(data) if "json" in response.getheader("Content-Type", "") else data.decode()

    def get(self, path):
        return self.request("GET", path)

    def items(self, path):
        return self.get(path)["items"] or []

    def find(self, path):
        try:
            return self.get(path)
        except Refusal as refusal:
            if refusal.status != 404:
                raise
            return None

    def post(self, path, body):
        return self.request("POST", path, body)

    def patch(self, path, **fields):
        return self.request("PATCH", path, fields)

    def collection(self, item):
        root = f"/{'apis' if '/' in item['apiVersion'] else 'api'}/{item['apiVersion']}"
        for resource in self.get(root)["resources"]:
            if resource["kind"] == item["kind"] and "/" not in resource["name"]:
                scope = f"/namespaces/{item['metadata'].get('namespace', 'default')}" if resource["namespaced"] else ""
                return f"{root}{scope}/{resource['name']}"
        raise Refusal(f"GET {root}", 404, item["kind"].encode())
