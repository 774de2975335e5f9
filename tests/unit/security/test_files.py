"""Tests that errors about unusable files name the file and the remedy."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from kvstore.security.credentials import Credentials, self_made_pair
from kvstore.security.files import (
    BadFileError,
    Pair,
    key_warning,
    read_authorities,
    read_pair,
    read_revoked,
)
from kvstore.security.settings import SelfMade, TlsSettings
from tests.support.certificates import SERVERS_ONLY, Authority, Issued
from tests.unit.store.node.on_loop import on_loop


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="module")
def own(ca: Authority) -> Issued:
    return ca.issue("server")


def refusal(cert: Path, key: Path) -> str:
    with pytest.raises(BadFileError) as caught:
        read_pair(str(cert), str(key), "cert-file", "key-file")
    return str(caught.value)


def test_invalid_key_pair_is_rejected(ca: Authority, own: Issued, tmp_path: Path) -> None:
    nowhere, other = tmp_path / "nowhere", ca.issue("other").key
    assert refusal(own.cert, other) == (
        f"key {other} does not match certificate {own.cert}; pass a matching pair to --key-file "
        "and --cert-file"
    )
    assert f"--cert-file: {tmp_path} is a directory" in refusal(tmp_path, own.key)
    assert f"--key-file: file {nowhere} does not exist" in refusal(own.cert, nowhere)
    os.mkfifo(tmp_path / "pipe")
    assert f"{tmp_path}/pipe is not a regular file" in refusal(tmp_path / "pipe", own.key)
    assert f"{own.key} contains no valid PEM certificate" in refusal(own.key, own.key)
    assert f"{own.cert} contains no PEM private key" in refusal(own.cert, own.cert)


def test_password_protected_key_error_suggests_remedy(own: Issued, tmp_path: Path) -> None:
    locked = tmp_path / "locked.key"
    key = serialization.load_pem_private_key(own.key.read_bytes(), None)
    locked.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"secret"),
        )
    )
    assert f"openssl pkey -in {locked}" in refusal(own.cert, locked)


def test_key_file_permissions_are_checked(own: Issued, tmp_path: Path) -> None:
    key = tmp_path / "key"
    key.write_bytes(own.key.read_bytes())
    for mode, said in ((0o600, ""), (0o400, ""), (0o644, "restrict it with chmod 600")):
        key.chmod(mode)
        assert key_warning(str(key), "key-file").endswith(said)
        assert bool(key_warning(str(key), "key-file")) is bool(said)
    key.chmod(0o666)
    with pytest.raises(BadFileError, match=f"chmod 600 {key}"):
        key_warning(str(key), "key-file")


def test_crls_are_loaded_and_verified(ca: Authority, own: Issued, tmp_path: Path) -> None:
    _, authorities = read_authorities(str(ca.file), "trusted-ca-file")
    impostor, other = Authority(tmp_path / "a"), Authority(tmp_path / "b", "other")
    file = tmp_path / "revoked"
    shown = [own.certificate.public_bytes(serialization.Encoding.DER)]

    def read(data: bytes) -> tuple[str, tuple[str, ...]]:
        file.write_bytes(data)
        revoked = read_revoked(str(file), "client-crl-file", authorities)
        return revoked.find(shown), revoked.notes

    serial = f"{own.certificate.serial_number:x}"
    assert read(ca.revoke(own)) == (serial, ())
    assert read(ca.revoke(own, form="DER")) == (serial, ())
    assert read(ca.revoke()) == ("", ())
    # Two CRLs in one file. A serial number listed by another CA does not apply.
    found, notes = read(other.revoke(own) + ca.revoke())
    assert (found, len(notes)) == ("", 1)
    found, notes = read(ca.revoke(own, days=-1))
    assert found == serial
    assert "was due for an update on" in notes[0]
    with pytest.raises(BadFileError, match="not signed by its stated issuer"):
        read(impostor.revoke(own))
    with pytest.raises(BadFileError, match="contains no certificate revocation list"):
        read(b"")


def test_key_pair_reports_usage_and_expiry(ca: Authority) -> None:
    def pair(issued: Issued) -> Pair:
        return read_pair(str(issued.cert), str(issued.key), "a", "b")

    assert pair(ca.issue("member")).calls
    assert not pair(ca.issue("server", uses=SERVERS_ONLY)).calls
    # Its CA expires after two days.
    ends = pair(ca.issue("member", days=300)).ends([ca.certificate])
    assert ends == ca.certificate.not_valid_after_utc


def test_self_signed_certificate_is_reused_while_valid(tmp_path: Path) -> None:
    wanted = SelfMade(tmp_path / "made", ("localhost", "::1"), 2)
    first = self_made_pair(wanted)
    assert first.ends(()) - datetime.now(UTC) > timedelta(days=729)
    assert self_made_pair(wanted).pem == first.pem
    (tmp_path / "made/key.pem").write_bytes(b"torn")
    assert self_made_pair(wanted).pem != first.pem


@on_loop
async def test_self_signed_certificate_is_regenerated_at_runtime(tmp_path: Path) -> None:
    lasting = Credentials(TlsSettings("", self_made=SelfMade(tmp_path / "a", ("localhost",), 1)))
    await lasting.open()
    first = (await lasting.newest()).pair
    assert (await lasting.newest()).pair is first
    (tmp_path / "a/cert.pem").unlink()
    second = (await lasting.newest()).pair
    assert second.certificates != first.certificates
    ended = Credentials(TlsSettings("", self_made=SelfMade(tmp_path / "b", ("localhost",), 0)))
    await ended.open()
    assert ended.terms is not None
    first = ended.terms.pair
    assert (await ended.newest()).pair.certificates != first.certificates
