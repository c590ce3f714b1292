"""Identity of a peer: an Ed25519 key, stored in its home as PEM, and the peer id, a hash of the public key."""

from __future__ import annotations

import base64
import hashlib
import os
import secrets
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from peer.errors import ConfigError
from peer.system import files

FILE_NAME = "identity.key"
PUBLIC_KEY_BYTES = 32
SIGNATURE_BYTES = 64


class Identity:
    """A private key, with its public key and peer id."""

    def __init__(self, seed: bytes) -> None:
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.public_key: bytes = self._key.public_key().public_bytes_raw()
        self.peer_id: str = peer_id_of(self.public_key)

    @classmethod
    def load(cls, home: Path, name: str = FILE_NAME) -> Identity:
        """Read a key file of a home, or create it; raises `ConfigError`. Existing files are never overwritten."""
        path = home / name
        try:
            key = load_pem_private_key(path.read_bytes(), None)
        except FileNotFoundError:
            return cls._create(path)
        except OSError as error:
            raise ConfigError(f"cannot read {path}: {error.strerror}; make it readable, or move it away") from error
        except (ValueError, TypeError, UnsupportedAlgorithm):
            key = None
        if not isinstance(key, Ed25519PrivateKey):
            loss = "the peer gets a new identity" if name == FILE_NAME else "its runs can no longer be amended"
            raise ConfigError(f"{path} is not an Ed25519 key; restore it from a copy, or move it away, and {loss}")
        with suppress(OSError):  # file system without owners, or read-only
            path.chmod(0o600)
        return cls(key.private_bytes_raw())

    @classmethod
    def _create(cls, path: Path) -> Identity:
        identity = cls.generate()
        write_secret(path, identity._key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        return identity

    @classmethod
    def generate(cls) -> Identity:
        """Return a new identity that is not written to disk."""
        return cls(secrets.token_bytes(32))

    def sign(self, payload: bytes) -> bytes:
        """Return the 64-byte signature of the payload."""
        return self._key.sign(payload)

    def certify(self, builder: x509.CertificateBuilder) -> x509.Certificate:
        """Return a certificate, signed with this key."""
        return builder.sign(self._key, None)


def verify(public_key: bytes, payload: bytes, signature: bytes) -> bool:
    """Return whether a signature is valid; invalid keys and lengths give False, not an error."""
    if len(public_key) != PUBLIC_KEY_BYTES or len(signature) != SIGNATURE_BYTES:
        return False
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, payload)
    except InvalidSignature:
        return False
    return True


def peer_id_of(public_key: bytes) -> str:
    """Return the first 20 bytes of the key's SHA-256 in lower-case base32, 32 characters."""
    return base64.b32encode(hashlib.sha256(public_key).digest()[:20]).decode().lower()


def write_secret(path: Path, data: bytes) -> None:
    """Write a file that only its owner can read, and its folder if there is none; raises `ConfigError`."""
    try:
        os.makedirs(path.parent, exist_ok=True)
        files.write_atomically(path, data, private=True)
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}; choose another folder with --home") from error
