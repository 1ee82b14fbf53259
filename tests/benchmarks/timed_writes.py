"""timed_writes.py coracle|etcd BYTES SECONDS KUBECONFIG: one client of tests/benchmarks/slow-hardware.

For each write to the local member, it prints `ok` or `failed`, the duration, and the time since the first write began.
"""

import base64
import http.client
import json
import os
import pathlib
import re
import ssl
import sys
import tempfile
import time

TIMEOUT = 120


def connect(store: str, kubeconfig: str) -> http.client.HTTPConnection:
    if store == "etcd":
        return http.client.HTTPConnection("127.0.0.1", 2379, timeout=TIMEOUT)
    fields = re.findall(r"([a-z-]+)-data: (\S+)", pathlib.Path(kubeconfig).read_text())
    pem = {name: base64.b64decode(value) for name, value in fields}
    context = ssl.create_default_context(cadata=pem["certificate-authority"].decode())
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(pem["client-certificate"] + pem["client-key"])
        context.load_cert_chain(file.name)
    return http.client.HTTPSConnection("127.0.0.1", 6443, timeout=TIMEOUT, context=context)


def request(store: str, size: int) -> tuple[str, str]:
    """Returns the path and the body for a new object."""
    name = os.urandom(8).hex()
    text = base64.b64encode(os.urandom(size))[:size]
    if store == "etcd":
        return "/v3/kv/put", json.dumps({"key": name, "value": base64.b64encode(text).decode()})
    body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"text": text.decode()}}
    return "/api/v1/namespaces/default/configmaps", json.dumps(body)


def write(connection: http.client.HTTPConnection, path: str, body: str) -> bool:
    try:
        connection.request("POST", path, body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        response.read()
    except (OSError, http.client.HTTPException):
        connection.close()
        return False
    if response.status in (http.client.BAD_REQUEST, http.client.UNAUTHORIZED, http.client.NOT_FOUND):
        sys.exit(f"timed_writes.py: {path} responded with {response.status}, so the benchmark itself is wrong")
    return response.status in (http.client.OK, http.client.CREATED)


def main() -> None:
    store, size, seconds, kubeconfig = sys.argv[1:]
    connection = connect(store, kubeconfig)
    first = time.monotonic()
    while (begin := time.monotonic()) < first + float(seconds):
        is_written = write(connection, *request(store, int(size)))
        end = time.monotonic()
        line = f"{'ok' if is_written else 'failed'} {end - begin:.3f} {end - first:.3f}\n"
        # All clients append to one file, so a line must be one write.
        os.write(1, line.encode())
        if not is_written:
            time.sleep(1)


if __name__ == "__main__":
    main()
