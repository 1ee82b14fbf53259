"""cloudflare.py ADDRESS CERTIFICATE KEY: the zones and DNS records of Cloudflare's API, for cloud.test and the token "token".

Changes reach the name server on ADDRESS with a delay, as they do Cloudflare's.
"""

import json
import ssl
import subprocess
import sys
import threading
import uuid
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, urlsplit

ZONE = {"id": uuid.uuid4().hex, "name": "cloud.test"}
RECORDS = f"/client/v4/zones/{ZONE['id']}/dns_records"
records = {}


def propagate(verb, record):
    update = f"server {sys.argv[1]}\nupdate {verb} {record['name']} {record['ttl']} TXT {record['content']}\nsend\n"
    threading.Timer(2, lambda: subprocess.run(["nsupdate"], input=update, text=True, check=True)).start()


class Api(BaseHTTPRequestHandler):
    def result(self):
        url, body = urlsplit(self.path), self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers["Authorization"] != "Bearer token":
            return 403, "Invalid access token"
        lists = {"/client/v4/zones": [ZONE], RECORDS: records.values()}
        if self.command == "GET" and url.path in lists:
            return 200, [item for item in lists[url.path] if all(item[key] == value for key, value in parse_qsl(url.query))]
        if (self.command, url.path) == ("POST", RECORDS):
            record = {**json.loads(body), "id": uuid.uuid4().hex}
            if record["type"] != "TXT" or not record["content"].startswith('"') or not 60 <= record["ttl"] <= 86400:
                return 400, "DNS Validation Error"
            if any(other["content"] == record["content"] for other in records.values()):
                return 400, "An identical record already exists."
            records[record["id"]] = record
            propagate("add", record)
            return 200, record
        if self.command == "DELETE" and (record := records.pop(url.path.removeprefix(RECORDS + "/"), None)):
            propagate("delete", record)
            return 200, {"id": record["id"]}
        return 404, "No route for that URI"

    def do_GET(self):
        status, result = self.result()
        errors = [] if status == 200 else [{"code": 1000, "message": result}]
        body = json.dumps({"success": not errors, "errors": errors, "result": None if errors else result}).encode()
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_DELETE = do_GET


server, tls = HTTPServer((sys.argv[1], 8443), Api), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(*sys.argv[2:])
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
