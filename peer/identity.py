"""Identity of a peer: its Ed25519 key, the peer id that is the key's hash, and TLS certificates that prove the key.

gRPC accepts no Ed25519 key for a channel. At each start, a peer therefore creates an ECDSA key, which stays in memory,
and the identity key signs a certificate for it, the leaf. The leaf's issuer name is the identity's public key.

side      sends                                               the other side trusts
server    leaf                                                the server's identity key, known from its address
client    leaf, identity key (certified by SHARED_ISSUER)     SHARED_ISSUER; `signer_of` then checks the leaf

A server does not know its clients beforehand, but gRPC accepts only client certificates that end in a known root.
SHARED_ISSUER is that root: its private key is public, it certifies any key, and so it proves nothing.

Certificates never expire, so that a wrong clock does not prevent connections. Expiry would add no safety: the leaf's
key and the identity key are in the same memory.
"""

from __future__ import annotations

import base64
import hashlib
import secrets
import warnings
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from peer.errors import ConfigError, ProtocolError
from peer.system import files

FILE_NAME = "identity.key"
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
            raise ConfigError(f"cannot read {path}: {error.strerror}; make it readable, or rename it") from error
        except (ValueError, TypeError, UnsupportedAlgorithm):
            key = None
        if not isinstance(key, Ed25519PrivateKey):
            loss = "the peer gets a new identity" if name == FILE_NAME else "its runs can no longer be amended"
            raise ConfigError(f"{path} is not an Ed25519 key; restore it from a backup, or rename it (then {loss})")
        with suppress(OSError):  # file system without owners, or read-only
            path.chmod(0o600)
        return cls(key.private_bytes_raw())

    @classmethod
    def _create(cls, path: Path) -> Identity:
        identity = cls.generate()
        pem = identity._key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            files.write_atomically(path, pem, private=True)
        except OSError as error:
            raise ConfigError(f"cannot write {path}: {error.strerror}; choose another folder with --home") from error
        return identity

    @classmethod
    def generate(cls) -> Identity:
        """Return a new identity that is not written to disk."""
        return cls(secrets.token_bytes(32))

    def sign(self, payload: bytes) -> bytes:
        """Return the 64-byte signature of the payload."""
        return self._key.sign(payload)

    def dht_key(self) -> bytes:
        """Derive the key of this peer's DHT node, as libp2p's PrivateKey message."""
        seed = hashlib.sha256(b"peerloom dht key\0" + self._key.private_bytes_raw()).digest()
        return b"\x08\x01\x12\x40" + seed + Identity(seed).public_key  # type Ed25519, 64 bytes

    def certify(self, builder: x509.CertificateBuilder) -> x509.Certificate:
        """Return a certificate, signed with this key."""
        return builder.sign(self._key, None)


def verify(public_key: bytes, payload: bytes, signature: bytes) -> bool:
    """Return whether a signature is valid; invalid keys and lengths give False, not an error."""
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, payload)
    except (InvalidSignature, ValueError):
        return False
    return True


def peer_id_of(public_key: bytes) -> str:
    """Return the first 20 bytes of the key's SHA-256 in lower-case base32, 32 characters."""
    return base64.b32encode(hashlib.sha256(public_key).digest()[:20]).decode().lower()


# ---------------------------------------------------------------- TLS certificates

# About unusual fields in the certificates of other peers. `catch_warnings` would not be thread-safe.
warnings.filterwarnings("ignore", module=r"peer\.identity$")

NAME = "peer"
"""Host name in all certificates. TLS requires one, and peers are identified by their keys."""

SHARED_ISSUER = Identity(b"anybody".ljust(32))
BEGIN, END = datetime(1970, 1, 1), datetime(9999, 12, 31, 23, 59, 59)


@dataclass(frozen=True)
class Certificate:
    """Ephemeral key and certificates of a peer, in PEM.

    Attributes:
        key: The private key.
        leaf: Sent by servers.
        chain: Sent by clients.
    """

    key: bytes
    leaf: bytes
    chain: bytes


def issue_certificate(identity: Identity) -> Certificate:
    """Create an ECDSA key, and certificates for it that the identity has signed."""
    key = ec.generate_private_key(ec.SECP256R1())
    builder = _builder(key.public_key(), x509.Name([]), _name(identity.public_key))
    names = x509.SubjectAlternativeName([x509.DNSName(NAME)])
    leaf = _pem(identity.certify(builder.add_extension(names, critical=True)))
    return Certificate(
        key=key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
        leaf=leaf,
        chain=leaf + _certify(identity.public_key, SHARED_ISSUER.public_key),
    )


def root_certificate(public_key: bytes) -> bytes:
    """Return an identity's public key as a trusted root, in PEM."""
    return _certify(public_key, public_key)


def signer_of(leaf: bytes) -> bytes:
    """Return the public key of the identity that signed a leaf (PEM); raises `ProtocolError` if none did.

    TLS itself checks that the sender has the leaf's private key.
    """
    try:
        certificate = x509.load_pem_x509_certificate(leaf)
        names = certificate.issuer.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        public_key = bytes.fromhex(str(names[0].value))
    except (ValueError, IndexError, TypeError, x509.InvalidVersion, Warning) as error:
        raise ProtocolError("identity", "the certificate names no identity") from error
    if not verify(public_key, certificate.tbs_certificate_bytes, certificate.signature):
        raise ProtocolError("identity", "the certificate is not signed by the identity that it names")
    return public_key


def _certify(public_key: bytes, issuer: bytes) -> bytes:
    """Return a certificate of an identity key in PEM. SHARED_ISSUER signs it, whatever issuer is named."""
    builder = _builder(Ed25519PublicKey.from_public_bytes(public_key), _name(public_key), _name(issuer))
    return _pem(
        SHARED_ISSUER.certify(builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True))
    )


def _builder(
    key: ec.EllipticCurvePublicKey | Ed25519PublicKey, subject: x509.Name, issuer: x509.Name
) -> x509.CertificateBuilder:
    builder = x509.CertificateBuilder().issuer_name(issuer).subject_name(subject).public_key(key)
    return builder.serial_number(x509.random_serial_number()).not_valid_before(BEGIN).not_valid_after(END)


def _name(public_key: bytes) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, public_key.hex())])


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.PEM)
