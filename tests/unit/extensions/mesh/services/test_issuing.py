"""Tests of service certificates: request validation, contents and CA rotation."""

from __future__ import annotations

import math
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.extensions.mesh.services.authorities import (
    Authorities,
    BadAuthorityError,
    check_dedicated,
    new_authority,
    read_authority,
    unpack,
)
from kvstore.extensions.mesh.services.issuing import BadRequestError, issue, read_request
from kvstore.security.certificates import make_authority, make_request, new_key, private_pem
from tests.support.certificates import CertificateAuthority as Foreign
from tests.support.tools import require

ORDER = "spiffe://cluster.local/ns/shop/sa/order"
HOUR = 3_600.0
NOW = datetime.now(UTC).replace(microsecond=0)
DAY = timedelta(days=1)
POINT = Encoding.X962, PublicFormat.UncompressedPoint


def request(
    key: Any = None,
    *names: str,
    hosts: tuple[str, ...] = (),
    common_name: str = "",
    form: Encoding = Encoding.PEM,
) -> bytes:
    """Returns a certificate signing request for the given names."""
    key = key or new_key()
    subject = [x509.NameAttribute(NameOID.COMMON_NAME, common_name)] if common_name else []
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name(subject))
    alt_names = [
        *map(x509.UniformResourceIdentifier, names),
        *map(x509.DNSName, hosts),
    ]
    if alt_names:
        builder = builder.add_extension(x509.SubjectAlternativeName(alt_names), critical=False)
    algorithm = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    return builder.sign(key, algorithm).public_bytes(form)


@pytest.fixture(scope="module")
def known() -> Authorities:
    return Authorities("cluster.local", (new_authority(),))


def test_certificate_has_one_name_and_both_usages(known: Authorities) -> None:
    key = new_key()
    csr = request(key, common_name="admin", form=Encoding.DER)
    issued = issue(known, ORDER, csr, NOW, DAY)
    (certificate,) = x509.load_pem_x509_certificates(issued.certificates.encode())
    assert certificate.public_key() == key.public_key()
    assert certificate.not_valid_after_utc == issued.expires_at == NOW + DAY
    assert [each.oid for each in certificate.subject] == [NameOID.ORGANIZATION_NAME], (
        "and no other name"
    )

    def of(kind: Any) -> Any:
        return certificate.extensions.get_extension_for_class(kind).value

    assert list(of(x509.SubjectAlternativeName)) == [x509.UniformResourceIdentifier(ORDER)]
    uses = {ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH}
    assert set(of(x509.ExtendedKeyUsage)) == uses
    assert not of(x509.BasicConstraints).ca
    assert of(x509.KeyUsage).digital_signature
    assert not of(x509.KeyUsage).key_cert_sign


def test_only_public_key_is_taken_from_request() -> None:
    for key in (
        new_key(),
        ec.generate_private_key(ec.SECP384R1()),
        rsa.generate_private_key(65537, 2048),
    ):
        for names in ((), (ORDER,)):
            assert read_request(request(key, *names), ORDER) == key.public_key()
    assert read_request(make_request(key), ORDER) == key.public_key()


@pytest.mark.parametrize(
    ("csr", "message"),
    [
        (lambda: request(None, ORDER, ORDER), "a service's only name is"),
        (
            lambda: request(None, ORDER.replace("order", "cart")),
            "sa/cart', but a service's only name",
        ),
        (
            lambda: request(None, ORDER, hosts=("a.example",)),
            "'a.example', but a service's only name",
        ),
        (lambda: request(None, *(f"x:{n}" for n in range(9))), "'x:2' and 6 more, but a service"),
        (lambda: request(rsa.generate_private_key(65537, 1024)), "RSA \\(1024 bits\\); use ECDSA"),
        (lambda: request(ed25519.Ed25519PrivateKey.generate()), "Ed25519; use ECDSA"),
        (
            lambda: request(ec.generate_private_key(ec.SECP256K1())),
            r"elliptic \(secp256k1\); use ECDSA",
        ),
        (lambda: b"", "not a certificate request"),
        (lambda: b"-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n", "not a certificate request"),
        (lambda: private_pem(new_key()), "not a certificate request"),
        (lambda: request()[:-60], "not a certificate request"),
        (lambda: b"0" * 20_000, "20000 bytes, limit 16384"),
    ],
)
def test_invalid_request_is_rejected(csr: Any, message: str) -> None:
    with pytest.raises(BadRequestError, match=message):
        read_request(csr(), ORDER)


def test_request_must_prove_possession_of_key() -> None:
    mine, theirs = request(form=Encoding.DER), request(form=Encoding.DER)
    forged = theirs.replace(
        x509.load_der_x509_csr(theirs).public_key().public_bytes(*POINT),
        x509.load_der_x509_csr(mine).public_key().public_bytes(*POINT),
    )
    with pytest.raises(BadRequestError, match="not signed by the key it contains"):
        read_request(forged, ORDER)


def test_ca_rotation_schedule(known: Authorities) -> None:
    """Checks every phase of a rotation with a one-day overlap."""
    now_s = NOW.timestamp()
    (old,) = known.cas
    new = new_authority()
    after = known.rotate_to(new, "cluster.local", now_s, 24 * HOUR)

    def at(hours: float) -> tuple[str, set[str]]:
        moment_s = now_s + hours * HOUR
        return after.signer(moment_s).id, {each.id for each in after.trusted(moment_s)}

    both = {old.id, new.id}
    assert at(0) == at(23.9) == (old.id, both), "the new CA is trusted before it signs"
    assert at(24) == at(47.9) == (new.id, both), "certificates from the old CA are still valid"
    assert at(48) == at(1e6) == (new.id, {new.id})

    with pytest.raises(BadAuthorityError, match="already"):
        after.rotate_to(new, "cluster.local", now_s, HOUR)
    third = new_authority()
    sooner = after.rotate_to(third, "b.example", now_s + HOUR, HOUR)
    assert [each.id for each in sooner.cas] == [old.id, third.id], "the second never signed"
    assert sooner.signer(now_s + 2 * HOUR).id == third.id
    assert sooner.cas[0].trusted_until_s == now_s + 3 * HOUR
    fourth = after.rotate_to(third, "cluster.local", now_s + 30 * HOUR, HOUR)
    assert [each.trusted_until_s for each in fourth.cas] == [
        now_s + 48 * HOUR,
        now_s + 32 * HOUR,
        math.inf,
    ]
    assert unpack(fourth.pack()).pack() == fourth.pack()


def test_new_ca_signs_as_soon_as_old_one_expires(known: Authorities) -> None:
    ends_s = known.cas[0].expires_at.timestamp()
    for now_s, from_s in ((ends_s - HOUR, ends_s), (ends_s + HOUR, ends_s + HOUR)):
        new = new_authority()
        after = known.rotate_to(new, "cluster.local", now_s, 24 * HOUR)
        assert after.cas[-1].signs_from_s == from_s
        assert after.signer(from_s).id == new.id


def verified(directory: Path, certificates: str, authorities: str, *words: str) -> None:
    """Verifies a chain with openssl."""
    leaf, trusted = directory / "leaf.pem", directory / "trusted.pem"
    leaf.write_text(certificates)
    trusted.write_text(authorities)
    for purpose in ("sslserver", "sslclient"):
        command = [require("openssl"), "verify", *words, "-purpose", purpose, "-CAfile", trusted]
        subprocess.run([*command, "-untrusted", leaf, leaf], check=True)


def test_issued_certificates_pass_strict_verification(known: Authorities, tmp_path: Path) -> None:
    issued = issue(known, ORDER, request(), NOW, DAY)
    verified(tmp_path, issued.certificates, known.anchors(NOW.timestamp()), "-x509_strict")


def test_operator_supplied_ca(tmp_path: Path) -> None:
    root = Foreign(tmp_path / "root", "company root")
    own = Foreign(tmp_path / "own", "services", parent=root)
    chain = own.file.read_text() + root.file.read_text()
    key = private_pem(own._key)
    authority = read_authority(chain, key, NOW.timestamp())
    known = Authorities("cluster.local", (authority,))
    issued = issue(known, ORDER, request(), NOW, timedelta(days=30))
    assert issued.expires_at == authority.expires_at, "a certificate must not outlive its CA"
    assert known.anchors(NOW.timestamp()) == root.file.read_text()
    verified(tmp_path, issued.certificates, root.file.read_text())

    with pytest.raises(BadAuthorityError, match="CN=company root already signs user"):
        check_dedicated(authority, [str(tmp_path / "missing"), str(root.file)])
    check_dedicated(authority, [str(Foreign(tmp_path / "users").file)])
    with pytest.raises(BadAuthorityError, match="expired on"):
        issue(known, ORDER, request(), issued.expires_at, DAY)


def test_invalid_ca_is_rejected(tmp_path: Path) -> None:
    root = Foreign(tmp_path / "root")
    own = Foreign(tmp_path / "own", "services", parent=root)
    leaf = root.issue("server")
    key = private_pem(own._key)
    locked = b"-----BEGIN ENCRYPTED PRIVATE KEY-----\n"
    ours = make_authority("short")
    text = {name: path.read_text() for name, path in (("own", own.file), ("root", root.file))}
    for chain, secret, message in (
        ("", key, "not valid PEM"),
        (text["own"], b"", "not a PEM private key"),
        (text["own"], locked, "not a PEM private key"),
        (text["root"] + text["own"], key, "does not match the first certificate"),
        (text["own"], key, "CN=services is not signed by the next certificate"),
        (text["own"] * 2 + text["root"], key, "CN=services is not signed by"),
        (
            leaf.cert.read_text(),
            leaf.key.read_bytes(),
            "CN=server does not allow it to sign certificates",
        ),
    ):
        with pytest.raises(BadAuthorityError, match=message):
            read_authority(chain, secret, NOW.timestamp())
    with pytest.raises(BadAuthorityError, match="expired on"):
        read_authority(text["own"] + text["root"], key, NOW.timestamp() + 72 * HOUR)
    pem = ours.certificate.public_bytes(Encoding.PEM).decode()
    assert read_authority(pem, private_pem(ours.key), NOW.timestamp()).key_pair.certificate == (
        ours.certificate
    )
