"""ECDSA signatures over SHA-256, as `openssl dgst -verify` and `coracle upgrade` read them."""
from pathlib import Path

from .release import ReleaseError


class Key:
    """The private key of the releases. The library is imported late, because `tools` installs it."""

    def __init__(self, path: Path) -> None:
        from cryptography.hazmat.primitives import serialization
        from cryptography.hazmat.primitives.asymmetric import ec

        try:
            key = serialization.load_pem_private_key(path.read_bytes(), password=None)
        except (ValueError, TypeError):
            key = None
        if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
            raise ReleaseError(f"--key {path} is not an unencrypted private P-256 key; "
                               "create one with: openssl ecparam -name prime256v1 -genkey -noout")
        self._key = key
        self.public = key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()

    def sign(self, data: bytes) -> bytes:
        """The nonce is derived from key and data (RFC 6979), so that a release can be reproduced."""
        from cryptography.hazmat.primitives import hashes
        from cryptography.hazmat.primitives.asymmetric import ec

        return self._key.sign(data, ec.ECDSA(hashes.SHA256(), deterministic_signing=True))
