"""Tests that errors about unusable files name the file and the remedy."""

from __future__ import annotations

import os
import ssl
from codecs import BOM_UTF8
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
from cryptography.hazmat.primitives import serialization

from kvstore.base.network.tls_contexts import key_file
from kvstore.security.credentials import Credentials, self_signed_pair, server_context
from kvstore.security.pem_files import (
    BadFileError,
    LoadedKeyPair,
    key_warning,
    read_authorities,
    read_pair,
    read_revoked,
)
from kvstore.security.settings import SelfSignedSettings, TlsSettings
from tests.support.certificates import SERVERS_ONLY, CertificateAuthority, IssuedCertificate
from tests.support.event_loops import on_loop


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="module")
def own(ca: CertificateAuthority) -> IssuedCertificate:
    return ca.issue("server")


def pair_error(cert: Path, key: Path) -> str:
    with pytest.raises(BadFileError) as caught:
        read_pair(str(cert), str(key), "cert-file", "key-file")
    return str(caught.value)


def test_invalid_key_pair_is_rejected(
    ca: CertificateAuthority, own: IssuedCertificate, tmp_path: Path
) -> None:
    nowhere, other = tmp_path / "nowhere", ca.issue("other").key
    assert pair_error(own.cert, other) == (
        f"key {other} does not match certificate {own.cert}; pass a matching pair to --key-file "
        "and --cert-file"
    )
    assert f"--cert-file: {tmp_path} is a directory" in pair_error(tmp_path, own.key)
    assert f"--key-file: file {nowhere} does not exist" in pair_error(own.cert, nowhere)
    os.mkfifo(tmp_path / "pipe")
    assert f"{tmp_path}/pipe is not a regular file" in pair_error(tmp_path / "pipe", own.key)
    assert f"{own.key} contains no valid PEM certificate" in pair_error(own.key, own.key)
    assert f"{own.cert} contains no PEM private key" in pair_error(own.cert, own.cert)


def test_files_saved_on_windows_are_accepted(
    ca: CertificateAuthority, own: IssuedCertificate, tmp_path: Path
) -> None:
    def saved(name: str, *sources: Path) -> str:
        parts = [BOM_UTF8 + each.read_bytes().replace(b"\n", b"\r\n") for each in sources]
        (tmp_path / name).write_bytes(b"".join(parts))
        return str(tmp_path / name)

    pair = read_pair(saved("cert", own.cert, ca.file), saved("key", own.key), "cert", "key")
    text, found = read_authorities(saved("ca", own.cert, ca.file), "ca")
    assert len(found) == 2
    assert isinstance(server_context(TlsSettings(""), pair.pem, text, ()), ssl.SSLContext)
    assert BOM_UTF8 not in pair.pem, "OpenSSL would drop the rest of the chain"


def test_password_protected_key_error_suggests_remedy(
    own: IssuedCertificate, tmp_path: Path
) -> None:
    locked = tmp_path / "locked.key"
    key = serialization.load_pem_private_key(own.key.read_bytes(), None)
    locked.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"secret"),
        )
    )
    assert f"openssl pkey -in {locked}" in pair_error(own.cert, locked)


def test_key_file_permissions_are_checked(own: IssuedCertificate, tmp_path: Path) -> None:
    key = tmp_path / "key"
    key.write_bytes(own.key.read_bytes())
    for mode, suffix in ((0o600, ""), (0o400, ""), (0o644, "restrict it with chmod 600")):
        key.chmod(mode)
        assert key_warning(str(key), "key-file").endswith(suffix)
        assert bool(key_warning(str(key), "key-file")) is bool(suffix)
    key.chmod(0o666)
    with pytest.raises(BadFileError, match=f"chmod 600 {key}"):
        key_warning(str(key), "key-file")


def test_crls_are_loaded_and_verified(
    ca: CertificateAuthority, own: IssuedCertificate, tmp_path: Path
) -> None:
    _, authorities = read_authorities(str(ca.file), "trusted-ca-file")
    impostor, other = (
        CertificateAuthority(tmp_path / "a"),
        CertificateAuthority(tmp_path / "b", "other"),
    )
    file = tmp_path / "revoked"
    chain = [own.certificate.public_bytes(serialization.Encoding.DER)]

    def read(data: bytes) -> tuple[str, tuple[str, ...]]:
        file.write_bytes(data)
        revoked = read_revoked(str(file), "client-crl-file", authorities)
        return revoked.find(chain), revoked.warnings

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


def test_key_pair_reports_usage_and_expiry(ca: CertificateAuthority) -> None:
    def pair(issued: IssuedCertificate) -> LoadedKeyPair:
        return read_pair(str(issued.cert), str(issued.key), "a", "b")

    assert pair(ca.issue("member")).allows_client_auth
    assert not pair(ca.issue("server", uses=SERVERS_ONLY)).allows_client_auth
    # Its CA expires after two days.
    ends = pair(ca.issue("member", days=300)).expires_at([ca.certificate])
    assert ends == ca.certificate.not_valid_after_utc


def test_self_signed_certificate_is_reused_while_valid(tmp_path: Path) -> None:
    settings = SelfSignedSettings(tmp_path / "made", ("localhost", "::1"), 2)
    first = self_signed_pair(settings)
    assert first.expires_at(()) - datetime.now(UTC) > timedelta(days=729)
    assert self_signed_pair(settings).pem == first.pem
    (tmp_path / "made/key.pem").write_bytes(b"torn")
    assert self_signed_pair(settings).pem != first.pem


@on_loop
async def test_self_signed_certificate_is_regenerated_at_runtime(tmp_path: Path) -> None:
    valid = Credentials(
        TlsSettings("", self_signed=SelfSignedSettings(tmp_path / "a", ("localhost",), 1))
    )
    await valid.open()
    first = (await valid.current()).pair
    assert (await valid.current()).pair is first
    (tmp_path / "a/cert.pem").unlink()
    second = (await valid.current()).pair
    assert second.certificates != first.certificates
    expired = Credentials(
        TlsSettings("", self_signed=SelfSignedSettings(tmp_path / "b", ("localhost",), 0))
    )
    await expired.open()
    assert expired.snapshot is not None
    first = expired.snapshot.pair
    assert (await expired.current()).pair.certificates != first.certificates


def test_a_python_without_memfd_create_loads_keys(own: IssuedCertificate, monkeypatch) -> None:
    monkeypatch.delattr("os.memfd_create", raising=False)
    pair = read_pair(str(own.cert), str(own.key), "cert", "key")
    assert isinstance(server_context(TlsSettings(""), pair.pem, "", ()), ssl.SSLContext)
    with key_file(pair.pem) as path:
        assert Path(path).parent.stat().st_mode & 0o077 == 0
    assert not Path(path).parent.exists()


@on_loop
async def test_a_system_error_during_a_reload_rejects_clients_until_a_retry(
    ca: CertificateAuthority, own: IssuedCertificate, tmp_path: Path
) -> None:
    crl = tmp_path / "crl"
    crl.write_bytes(ca.revoke())
    files = {"certificate": own.cert, "key": own.key, "authorities": ca.file, "revoked": crl}
    credentials = Credentials(TlsSettings("", **{name: str(it) for name, it in files.items()}))
    await credentials.open()
    old = await credentials.current()
    crl.write_bytes(ca.revoke(ca.issue("stolen")))
    with patch("os.memfd_create", side_effect=OSError(24, "Too many open files"), create=True):
        for _ in range(2):
            with pytest.raises(BadFileError, match="Too many open files"):
                await credentials.current()
    with patch("kvstore.security.credentials.RETRY_S", 0):
        assert await credentials.current() is not old
