"""The mesh certificate authorities (CAs) and their rotation schedule.

A new CA replaces the old one without downtime:

    before           now            + overlap                 + 2 overlaps
    old signs ───────┬─ old signs ──┬─ new signs ─────────────┬─ new signs
    old is trusted   │ both are trusted                       │ new is trusted

If the overlap is as long as a certificate's lifetime, every service with a valid certificate
received the updated trust bundle along with it, and no valid certificate was issued by a retired
CA. Each phase is derived from the timestamps in the stored record, so the transitions require no
action.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from kvstore.model.names import ValidationError
from kvstore.security.certificates import (
    MESH,
    KeyPair,
    PrivateKey,
    extension,
    make_authority,
    pem,
    private_pem,
)
from kvstore.security.pem_files import BadFileError, read_authorities
from kvstore.security.pki_directory import signed_by

_ID_CHARS: Final = 32


class BadAuthorityError(ValidationError):
    """A CA cannot be used for signing. The message gives the cause and the remedy."""


class Authority(NamedTuple):
    """A CA that signs service certificates."""

    key_pair: KeyPair
    issuers: tuple[x509.Certificate, ...] = ()
    """The issuer chain up to the root that services trust. Empty if this CA is the root."""
    signs_from_s: float = 0.0
    trusted_until_s: float = math.inf
    """When the CA starts signing and when it stops being trusted, in Unix time."""

    @property
    def id(self) -> str:
        """A unique ID derived from the certificate's fingerprint."""
        return self.key_pair.certificate.fingerprint(hashes.SHA256()).hex()[:_ID_CHARS]

    @property
    def chain(self) -> tuple[x509.Certificate, ...]:
        """The CA's certificate followed by its issuers."""
        return self.key_pair.certificate, *self.issuers

    @property
    def expires_at(self) -> datetime:
        """The earliest expiry time in the chain."""
        return min(each.not_valid_after_utc for each in self.chain)


@dataclass(frozen=True, slots=True)
class Authorities:
    """The cluster's mesh CAs, oldest first."""

    domain: str
    """The trust domain. Identities start with `spiffe://DOMAIN/`."""
    cas: tuple[Authority, ...]

    def signer(self, now_s: float) -> Authority:
        """Returns the CA that signs at `now_s`."""
        return next(
            (each for each in reversed(self.cas) if each.signs_from_s <= now_s), self.cas[0]
        )

    def trusted(self, now_s: float) -> tuple[Authority, ...]:
        """Returns the CAs that services must trust at `now_s`."""
        return tuple(each for each in self.cas if each.trusted_until_s > now_s)

    def anchors(self, now_s: float) -> str:
        """Returns the root certificates of the trusted CAs as PEM."""
        return pem(dict.fromkeys(each.chain[-1] for each in self.trusted(now_s)))

    def rotate_to(self, new: Authority, domain: str, now_s: float, overlap_s: float) -> Authorities:
        """Returns a copy with a rotation to `new` scheduled.

        The new CA starts signing after the overlap, or earlier if the current CA expires. It
        replaces a scheduled CA that has not started signing yet.

        Raises BadAuthorityError if `new` is already trusted.
        """
        if any(each.id == new.id for each in self.trusted(now_s)):
            raise BadAuthorityError("this CA is already in the mesh trust bundle")
        signer = self.signer(now_s)
        signs_from_s = max(now_s, min(now_s + overlap_s, signer.expires_at.timestamp()))
        retiring = [
            each._replace(trusted_until_s=signs_from_s + overlap_s) if each is signer else each
            for each in self.trusted(now_s)
            if each.signs_from_s <= now_s
        ]
        return Authorities(domain, (*retiring, new._replace(signs_from_s=signs_from_s)))

    def pack(self) -> bytes:
        """Serializes the CAs for storage. The result contains private keys and must be
        encrypted."""
        records = [
            {
                "certificates": pem(each.chain),
                "key": private_pem(each.key_pair.key).decode("ascii"),
                "signs_from_s": each.signs_from_s,
                "trusted_until_s": each.trusted_until_s if each.trusted_until_s < math.inf else 0,
            }
            for each in self.cas
        ]
        return json.dumps({"domain": self.domain, "authorities": records}).encode()


def unpack(record: bytes) -> Authorities:
    """Parses the output of `Authorities.pack`."""
    fields = json.loads(record)
    cas = []
    for each in fields["authorities"]:
        certificate, *issuers = x509.load_pem_x509_certificates(each["certificates"].encode())
        key: Any = load_pem_private_key(each["key"].encode(), None)
        end_s = each["trusted_until_s"] or math.inf
        cas.append(
            Authority(KeyPair(certificate, key), tuple(issuers), each["signs_from_s"], end_s)
        )
    return Authorities(fields["domain"], tuple(cas))


def new_authority() -> Authority:
    """Generates a self-signed mesh CA."""
    return Authority(make_authority("kvstore mesh authority", MESH))


def read_authority(certificates: str, key: bytes, now_s: float) -> Authority:
    """Parses an operator-supplied CA chain and key. Raises BadAuthorityError."""
    try:
        chain = tuple(x509.load_pem_x509_certificates(certificates.encode()))
    except ValueError:
        raise BadAuthorityError("cannot parse the CA certificate: not valid PEM") from None
    try:
        private = load_pem_private_key(key, None)
    except TypeError:
        raise BadAuthorityError(
            "the CA key is password-protected; decrypt it with: openssl pkey -in KEY -out NEW"
        ) from None
    except ValueError, UnsupportedAlgorithm:
        raise BadAuthorityError("cannot parse the CA key: not a PEM private key") from None
    if not isinstance(private, PrivateKey):
        raise BadAuthorityError("unsupported CA key type: expected an ECDSA or RSA key")
    if private.public_key() != chain[0].public_key():
        raise BadAuthorityError(
            "the key does not match the first certificate, which must be the CA's own"
        )
    _check_chain(chain, now_s)
    return Authority(KeyPair(chain[0], private), chain[1:])


def check_dedicated(authority: Authority, files: Iterable[str]) -> None:
    """Raises BadAuthorityError if any CA in the chain appears in one of the trusted CA `files`.

    Sharing a CA between members' listeners and the mesh would let users impersonate services.
    """
    chain_keys = [each.public_key() for each in authority.chain]
    for path in files:
        try:
            _, trusted = read_authorities(path, "trusted-ca-file")
        except BadFileError:
            continue  # the listener has already reported this file
        for each in trusted:
            if each.public_key() in chain_keys:
                raise BadAuthorityError(
                    f"CA {each.subject.rfc4514_string()} already signs user or member "
                    f"certificates (see {path}); use a dedicated CA for services"
                )


def _check_chain(chain: Sequence[x509.Certificate], now_s: float) -> None:
    """Raises BadAuthorityError unless TLS clients will accept certificates issued by `chain[0]`."""
    for depth, each in enumerate(chain):
        name = each.subject.rfc4514_string()
        if not _may_sign(each, depth):
            raise BadAuthorityError(
                f"the certificate of {name} does not allow it to sign "
                f"{'other CAs' if depth else 'certificates'}"
            )
        if each.not_valid_after_utc.timestamp() <= now_s:
            raise BadAuthorityError(
                f"CA certificate {name} expired on {each.not_valid_after_utc:%Y-%m-%d}"
            )
        if not signed_by(each, chain[min(depth + 1, len(chain) - 1)]):
            raise BadAuthorityError(
                f"{name} is not signed by the next certificate in the file; append its issuers in "
                "order, up to the self-signed root"
            )


def _may_sign(certificate: x509.Certificate, authorities_below: int) -> bool:
    constraints = extension(certificate, x509.BasicConstraints)
    if constraints is None or not constraints.ca:
        return False
    usage = extension(certificate, x509.KeyUsage)
    depth = constraints.path_length
    return (usage is None or usage.key_cert_sign) and (depth is None or depth >= authorities_below)
