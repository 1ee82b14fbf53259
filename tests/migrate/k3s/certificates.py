"""Keys, certificates, tokens and kubeconfigs, with k3s's names and encodings (pkg/daemons/control/deps, pkg/clientaccess)."""

import base64
import datetime
import hashlib
import ipaddress
import secrets
import time
from pathlib import Path

import yaml
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from .settings import CRED, DOMAIN, SERVER, TLS, link, write

AUTHORITIES = {
    "client-ca": "k3s-client",
    "server-ca": "k3s-server",
    "request-header-ca": "k3s-request-header",
    "etcd/server-ca": "etcd-server",
    "etcd/peer-ca": "etcd-peer",
}
# Kubeconfig, certificate, user, group.
USERS = [
    ("admin", "client-admin", "system:admin", "system:masters"),
    ("supervisor", "client-supervisor", "system:k3s-supervisor", "system:masters"),
    ("api-server", "client-kube-apiserver", "system:apiserver", "system:masters"),
    ("controller", "client-controller", "system:kube-controller-manager", None),
    ("scheduler", "client-scheduler", "system:kube-scheduler", None),
    ("cloud-controller", "client-k3s-cloud-controller", "k3s-cloud-controller-manager", None),
]
# What the servers of a cluster have in common.
SHARED = [*(f"tls/{name}.{kind}" for name in AUTHORITIES for kind in ("crt", "key")), "tls/service.key", "cred/passwd", "cred/ipsec.psk"]
CLIENT, SERVING = [ExtendedKeyUsageOID.CLIENT_AUTH], [ExtendedKeyUsageOID.SERVER_AUTH]
LOOPBACK = ["localhost", "127.0.0.1", "::1"]


def encode_key(key):
    """SEC 1 or PKCS #1."""
    layout = serialization.PrivateFormat.TraditionalOpenSSL
    return key.private_bytes(serialization.Encoding.PEM, layout, serialization.NoEncryption()).decode()


def new_certificate(common_name, group, days, is_authority):
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    parts = [(NameOID.ORGANIZATION_NAME, group), (NameOID.COMMON_NAME, common_name)]
    subject = x509.Name([x509.NameAttribute(kind, value) for kind, value in parts if value])
    builder = x509.CertificateBuilder().subject_name(subject).public_key(key.public_key())
    builder = builder.not_valid_before(now - datetime.timedelta(hours=1)).not_valid_after(now + datetime.timedelta(days=days))
    return key, subject, builder.add_extension(x509.KeyUsage(True, False, True, False, False, is_authority, False, False, False), True)


def sign(builder, key):
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def create_authority(name, prefix):
    key, subject, builder = new_certificate(f"{prefix}-ca@{int(time.time())}", None, 3650, True)
    builder = builder.issuer_name(subject).add_extension(x509.BasicConstraints(True, None), True)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
    # k3s's authorities have the serial number 0, which RFC 5280 and the library's setter forbid.
    builder._serial_number = 0
    store(TLS, {f"{name}.key": encode_key(key), f"{name}.crt": sign(builder, key)})


def alternative_name(name):
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def issue(name, authority, common_name, group=None, usage=CLIENT, hosts=()):
    """Returns the two files. The certificate is followed by its authority's."""
    chain = (TLS / f"{authority}.crt").read_text()
    signer = serialization.load_pem_private_key((TLS / f"{authority}.key").read_bytes(), None)
    key, _, builder = new_certificate(common_name, group, 365, False)
    builder = builder.issuer_name(x509.load_pem_x509_certificate(chain.encode()).subject).serial_number(secrets.randbits(62) + 1)
    builder = builder.add_extension(x509.ExtendedKeyUsage(usage), False)
    builder = builder.add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), False)
    if hosts:
        builder = builder.add_extension(x509.SubjectAlternativeName(list(map(alternative_name, hosts))), False)
    return {f"{name}.key": encode_key(key), f"{name}.crt": sign(builder, signer) + chain}


def store(folder, files):
    for name, text in files.items():
        write(folder / name, text, 0o644 if name.endswith(".crt") else 0o600)


def kubeconfig(port, authority, identity, embed=False):
    def refer(field, path):
        return {f"{field}-data": base64.b64encode(Path(path).read_bytes()).decode()} if embed else {field: str(path)}

    cluster, user, context = ["default"] * 3 if embed else ["local", "user", "Default"]
    return yaml.safe_dump({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": cluster, "cluster": {"server": f"https://127.0.0.1:{port}", **refer("certificate-authority", authority)}}],
        "users": [{"name": user, "user": refer("client-certificate", f"{identity}.crt") | refer("client-key", f"{identity}.key")}],
        "contexts": [{"name": context, "context": {"cluster": cluster, "user": user}}],
        "current-context": context,
    })


def token_prefix(authority):
    return f"K10{hashlib.sha256(authority.encode()).hexdigest()}::"


def create_shared(password):
    for name, prefix in AUTHORITIES.items():
        create_authority(name, prefix)
    write(TLS / "service.key", encode_key(rsa.generate_private_key(65537, 2048)))
    write(CRED / "ipsec.psk", secrets.token_hex(48) + "\n")
    write(CRED / "passwd", f"{password},node,node,k3s:agent\n{password},server,server,k3s:server\n")


def create_own(settings):
    """The token is written last, so it marks a complete set."""
    hosts = [*LOOPBACK, settings.name, settings.address, "10.43.0.1", *settings.tls_san]
    service = ["kubernetes", "kubernetes.default", "kubernetes.default.svc", f"kubernetes.default.svc.{DOMAIN}"]
    for config, name, user, group in USERS:
        store(TLS, issue(name, "client-ca", user, group))
        write(CRED / f"{config}.kubeconfig", kubeconfig(6444, TLS / "server-ca.crt", TLS / name))
    store(TLS, issue("serving-kube-apiserver", "server-ca", "kube-apiserver", usage=SERVING, hosts=service + hosts))
    for name in ("kube-scheduler", "kube-controller-manager"):
        store(TLS, issue(f"{name}/{name}", "server-ca", name, usage=SERVING, hosts=LOOPBACK))
    store(TLS, issue("client-auth-proxy", "request-header-ca", "system:auth-proxy"))
    store(TLS, issue("etcd/client", "etcd/server-ca", "etcd-client"))
    store(TLS, issue("etcd/server-client", "etcd/server-ca", "etcd-server", usage=SERVING + CLIENT, hosts=hosts))
    store(TLS, issue("etcd/peer-server-client", "etcd/peer-ca", "etcd-peer", usage=SERVING + CLIENT, hosts=hosts))
    copies = {"client-ca.nochain.crt": "client-ca.crt", "server-ca.nochain.crt": "server-ca.crt", "service.current.key": "service.key"}
    store(TLS, {name: (TLS / source).read_text() for name, source in copies.items()})
    for name in ("node-token", "agent-token"):
        link(SERVER / name, SERVER / "token")
    password = (CRED / "passwd").read_text().split(",")[0]
    write(SERVER / "token", f"{token_prefix((TLS / 'server-ca.crt').read_text())}server:{password}\n")
