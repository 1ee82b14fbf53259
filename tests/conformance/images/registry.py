"""A read-only registry with the images of an archive, for tests that pull although the node has the image.

Usage: registry.py ARCHIVE ADDRESS PORT.
"""

import json
import re
import sys
import tarfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from oci import MEDIA_TYPE, REGISTRY, blob_path


def read(archive, name):
    with tarfile.open(archive) as files:
        return files.extractfile(name).read()


def main(archive, address, port):
    index = json.loads(read(archive, "index.json"))
    digests = {entry["annotations"]["io.containerd.image.name"]: entry["digest"] for entry in index["manifests"]}

    class Handler(BaseHTTPRequestHandler):
        def send_head(self):
            """Sends the status and the headers, and returns the body."""
            body, headers = b"{}", {}
            if found := re.fullmatch(r"/v2/(.+)/(manifests|blobs)/([^/?]+)(\?.*)?", self.path):
                repository, kind, reference, _ = found.groups()
                digest = digests.get(f"{REGISTRY}/{repository}:{reference}", reference)
                try:
                    body = read(archive, blob_path(digest))
                except KeyError:
                    self.send_error(404)
                    return b""
                media_type = f"{MEDIA_TYPE}.manifest.v1+json" if kind == "manifests" else "application/octet-stream"
                headers = {"Content-Type": media_type, "Docker-Content-Digest": digest}
            self.send_response(200)
            for name, value in {**headers, "Content-Length": len(body)}.items():
                self.send_header(name, value)
            self.end_headers()
            return body

        def do_HEAD(self):
            self.send_head()

        def do_GET(self):
            self.wfile.write(self.send_head())

    ThreadingHTTPServer((address, int(port)), Handler).serve_forever()


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(*sys.argv[1:])
