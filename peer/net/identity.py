"""Peer identities and TLS certificates.

Each peer is identified by an Ed25519 key. The peer id is a hash of the public key, and TLS certificates prove that the
peer owns the private key.

gRPC channels do not support Ed25519 keys. Each peer therefore generates an in-memory ECDSA key at startup and uses its
identity key to sign a leaf certificate for the ECDSA key. The issuer name in the leaf certificate is set to the peer's
public identity key.

side      sends                                               the other side trusts
server    leaf                                                the server's identity key, known from its address
client    leaf, identity key (certified by SHARED_ISSUER)     SHARED_ISSUER; `signer_of` then checks the leaf

A server does not know its clients beforehand, but gRPC accepts only client certificates that chain to a known root.
SHARED_ISSUER serves as this root. It provides no authentication, because its private key is publicly known and anyone
can use it to issue a certificate.

Certificates never expire, so an incorrect system clock does not prevent connections. Expiry would add no security,
because the leaf key and the identity key are held by the same process.
"""

import base64
import hashlib
import re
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
from peer.net.addresses import format_key
from peer.system import files, runtime

FILE_NAME = "identity.key"
SIGNATURE_BYTES = 64


class Identity:
    """An Ed25519 key pair and the peer id derived from it."""

    def __init__(self, seed: bytes) -> None:
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.public_key: bytes = self._key.public_key().public_bytes_raw()
        self.peer_id: str = peer_id_of(self.public_key)

    @classmethod
    def load(cls, home: Path, name: str = FILE_NAME) -> Identity:
        """Load an identity from a key file in the home directory.

        The file is created if it does not exist. An existing file is never overwritten.

        Raises:
            ConfigError: If the file cannot be read or written, or does not contain an Ed25519 key.
        """
        path = home / name
        try:
            key = load_pem_private_key(path.read_bytes(), None)
        except FileNotFoundError:
            identity = cls.generate()
            identity.save(path)
            return identity
        except OSError as error:
            raise ConfigError(f"cannot read {path}: {error.strerror}; make it readable, or rename it") from error
        except ValueError, TypeError, UnsupportedAlgorithm:
            key = None
        if not isinstance(key, Ed25519PrivateKey):
            loss = "this creates a new identity" if name == FILE_NAME else "existing runs can then no longer be amended"
            raise ConfigError(f"{path} is not an Ed25519 key; restore it from a backup, or rename it ({loss})")
        with suppress(OSError):  # The file system may be read-only or may not support file ownership.
            path.chmod(0o600)
        return cls(key.private_bytes_raw())

    def save(self, path: Path) -> None:
        """Write the private key to a file that only its owner can read.

        Raises:
            ConfigError: If the file cannot be written.
        """
        pem = self._key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            files.write_atomically(path, pem, private=True)
        except OSError as error:
            raise ConfigError(f"cannot write {path}: {error.strerror}; choose another folder with --home") from error

    @classmethod
    def generate(cls) -> Identity:
        """Return a new identity that is not written to disk."""
        return cls(runtime.rng().randbytes(32))

    def sign(self, payload: bytes) -> bytes:
        """Return the 64-byte signature of the payload."""
        return self._key.sign(payload)

    @property
    def dht_id(self) -> str:
        """The public key in the notation with which this peer's multiaddr ends."""
        return format_key(self.public_key)

    def certify(self, builder: x509.CertificateBuilder) -> x509.Certificate:
        """Build a certificate and sign it with this identity's private key."""
        return builder.sign(self._key, None)


def verify(public_key: bytes, payload: bytes, signature: bytes) -> bool:
    """Return whether a signature is valid. A malformed key or signature is treated as invalid."""
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, payload)
    except InvalidSignature, ValueError:
        return False
    return True


def peer_id_of(public_key: bytes) -> str:
    """Compute the peer id of a public key.

    The id consists of the first 20 bytes of the key's SHA-256 digest, encoded as 32 lowercase base32 characters.
    """
    return base64.b32encode(hashlib.sha256(public_key).digest()[:20]).decode().lower()


# ---------------------------------------------------------------- TLS certificates

# Ignore warnings about unusual fields in other peers' certificates. A global filter is used because
# `warnings.catch_warnings` is not thread-safe.
warnings.filterwarnings("ignore", module=f"{re.escape(__name__)}$")

NAME = "peer"
"""Host name used in all certificates. TLS requires a host name, but peers are identified by their keys."""

SHARED_ISSUER = Identity(b"anybody".ljust(32))
BEGIN, END = datetime(1970, 1, 1), datetime(9999, 12, 31, 23, 59, 59)


@dataclass(frozen=True)
class Certificate:
    """A peer's ephemeral TLS key and certificates in PEM format.

    Attributes:
        key: The private key.
        leaf: The certificate that the peer presents as a server.
        chain: The certificate chain that the peer presents as a client.
    """

    key: bytes
    leaf: bytes
    chain: bytes


def issue_certificate(identity: Identity) -> Certificate:
    """Generate an ECDSA key and its certificate chain, with the leaf signed by `identity`."""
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
    """Return a PEM root certificate for an identity's public key."""
    return _certify(public_key, public_key)


def signer_of(leaf: bytes) -> bytes:
    """Return the public key of the identity that signed a PEM leaf certificate.

    The TLS handshake separately verifies that the sender owns the certificate's private key.

    Raises:
        ProtocolError: If the certificate is not signed by a valid identity.
    """
    try:
        certificate = x509.load_pem_x509_certificate(leaf)
        names = certificate.issuer.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        public_key = bytes.fromhex(str(names[0].value))
    except (ValueError, IndexError, TypeError, x509.InvalidVersion, Warning) as error:
        raise ProtocolError("identity", "the certificate does not specify an identity") from error
    if not verify(public_key, certificate.tbs_certificate_bytes, certificate.signature):
        raise ProtocolError("identity", "the certificate's signature does not match its issuer")
    return public_key


def _certify(public_key: bytes, issuer: bytes) -> bytes:
    """Return a PEM certificate for an identity key.

    The certificate is always signed by SHARED_ISSUER, regardless of `issuer`.
    """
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
