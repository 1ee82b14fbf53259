"""A client of one API server."""
import base64
import http.client
import json
import re
import ssl
import subprocess
import tempfile
import urllib.parse
from typing import Any, NamedTuple

JSON = "application/json"
PROTOBUF = "application/vnd.kubernetes.protobuf"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
PATCH_TYPES = {
    "json": "application/json-patch+json",
    "merge": "application/merge-patch+json",
    "strategic": "application/strategic-merge-patch+json",
    "apply": "application/apply-patch+yaml",
}
REQUEST_TIMEOUT = 70
NO_RESPONSE = 0


class Response(NamedTuple):
    code: int
    warnings: list
    body: Any
    content_type: str
    raw: bytes


class Server:
    def __init__(self, kubeconfig):
        view = ["kubectl", "--kubeconfig", kubeconfig, "config", "view", "--raw", "--flatten", "--minify", "-o", "json"]
        config = json.loads(subprocess.check_output(view))
        cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
        authority = base64.b64decode(cluster["certificate-authority-data"]).decode()
        self.kubeconfig, self.token = kubeconfig, user.get("token")
        self.address = urllib.parse.urlparse(cluster["server"]).netloc
        self.anonymous_tls, tls = ssl.create_default_context(cadata=authority), ssl.create_default_context(cadata=authority)
        if "client-certificate-data" in user:
            with tempfile.NamedTemporaryFile() as file:
                file.write(b"\n".join(base64.b64decode(user[key]) for key in ("client-certificate-data", "client-key-data")))
                file.flush()
                tls.load_cert_chain(file.name)
        self.connection = self.connect(tls)

    def connect(self, tls):
        return http.client.HTTPSConnection(self.address, context=tls, timeout=REQUEST_TIMEOUT)

    def get(self, path):
        return self.send("GET", path).body

    def send(self, method, path, body=None, headers=None, anonymous=False):
        headers = {"Accept": JSON, "User-Agent": "differential", **(headers or {})}
        if self.token and not anonymous:
            headers["Authorization"] = f"Bearer {self.token}"
        connection = self.connect(self.anonymous_tls) if anonymous else self.connection
        # The server may have closed the idle connection, which the second attempt reopens.
        for _ in range(2):
            try:
                connection.request(method, path, body, headers)
                return decode(connection.getresponse(), is_watch="watch=" in path)
            except (OSError, http.client.HTTPException) as error:
                connection.close()
                failure = repr(error)
        return Response(NO_RESPONSE, [], {"error": failure}, "", b"")


def decode(response, is_watch):
    raw = response.read()
    warnings = [re.sub(r'^299 \S+ "|"$', "", text).replace('\\"', '"') for text in response.headers.get_all("Warning") or []]
    try:
        body = json.loads(raw)
    except ValueError:
        if is_watch and response.status == 200:
            body = {"events": [json.loads(line) for line in raw.splitlines()]}
        else:
            body = {"text": raw.decode(errors="replace")}
    return Response(response.status, warnings, body, response.headers.get("Content-Type", ""), raw)
