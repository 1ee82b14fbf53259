"""How other machines get their certificates (pkg/server/handlers, pkg/nodepassword).

k3s serves this on the API's port. The rig has a port and a protocol of its own, with the same effect: an agent starts only while a
k3s server runs and knows its password.
"""

import base64
import hashlib
import http.server
import json
import secrets
import socket
import ssl
import urllib.parse

from . import certificates, datastore
from .certificates import issue
from .client import Client
from .processes import TRANSIENT, retry, spawn
from .settings import AGENT, SERVER, TLS, write

PORT, AUTHORITY_PORT = 9345, 9346
SECRETS = "/api/v1/namespaces/kube-system/secrets"


def hash_password(password, salt):
    key = hashlib.scrypt(password.encode(), salt=bytes.fromhex(salt), n=1 << 15, r=8, p=1, maxmem=1 << 26)
    return f"$1:{salt}:15:8:1:{base64.b64encode(key).decode().rstrip('=')}"


def verify_password(api, node, password):
    name = f"{node}.node-password.k3s"
    if secret := api.find(f"{SECRETS}/{name}"):
        stored = base64.b64decode(secret["data"]["hash"]).decode()
        if hash_password(password, stored.split(":")[1]) != stored:
            raise PermissionError(f"the password of node {node} is wrong")
    else:
        data = {"hash": hash_password(password, secrets.token_hex(8))}
        api.post(SECRETS, {"metadata": {"name": name}, "type": "k3s.cattle.io/node-password", "immutable": True, "stringData": data})


def node_files(api, name, address, password):
    verify_password(api, name, password)
    return {
        **{file: (TLS / file).read_text() for file in ("client-ca.crt", "server-ca.crt")},
        **issue("serving-kubelet", "server-ca", name, usage=certificates.SERVING, hosts=[name, address, *certificates.LOOPBACK]),
        **issue("client-kubelet", "client-ca", f"system:node:{name}", "system:nodes"),
        **issue("client-kube-proxy", "client-ca", "system:kube-proxy"),
        **issue("client-k3s-controller", "client-ca", "system:k3s-controller"),
    }


def server_files(_, name, address):
    return {name: (SERVER / name).read_text() for name in certificates.SHARED} | {datastore.MEMBERS: datastore.add_member(name, address)}


def serve(api):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            fields = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.headers["Authorization"] != f"Bearer {(SERVER / 'token').read_text().strip()}":
                return self.send_error(401)
            try:
                files = {"/node": node_files, "/server": server_files}[self.path](api, **fields)
            except TRANSIENT as error:
                return self.send_error(503, explain=str(error))
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(files).encode())

    server, tls = http.server.HTTPServer(("", PORT), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(TLS / "serving-kube-apiserver.crt", TLS / "serving-kube-apiserver.key")
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    spawn(server.serve_forever, None)
    spawn(serve_authority)


def serve_authority():
    listener = socket.create_server(("", AUTHORITY_PORT))
    while True:
        with listener.accept()[0] as connection:
            connection.sendall((TLS / "server-ca.crt").read_bytes())


def request(settings, subject, fields):
    host = urllib.parse.urlsplit(settings.server).hostname

    def attempt():
        with socket.create_connection((host, AUTHORITY_PORT), 10) as connection:
            authority = connection.makefile().read()
        if not settings.token.startswith(certificates.token_prefix(authority)):
            raise PermissionError("the token is for another authority")
        return Client(f"{host}:{PORT}", write(AGENT / "server-ca.crt", authority), token=settings.token).post(f"/{subject}", fields)

    return retry(attempt, 2)
