"""Tests for resolving, validating and reporting gateway credentials."""

from __future__ import annotations

import os
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448

from kvstore.extensions.mesh.agent.gateway.credential_store import CredentialStore
from kvstore.extensions.mesh.agent.gateway.gateway import with_report
from kvstore.extensions.mesh.credentials import Credential, CredentialUse
from kvstore.extensions.mesh.gateway_reports import REPORT_KEY, GatewayReport
from kvstore.model.limits import METADATA_BYTES_MAX

CERTIFICATE, CA, ISTIO_CA = CredentialUse.CERTIFICATE, CredentialUse.CA, CredentialUse.ISTIO_CA


def put(directory: Path, key: Any = None, subject: str = "CN=a", extension: Any = None) -> None:
    """Writes a self-signed certificate, which is also the CA bundle."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    name, now = x509.Name.from_rfc4514_string(subject), datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1)
    builder = builder.not_valid_before(now).not_valid_after(now + timedelta(days=1))
    if extension:
        builder = builder.add_extension(extension, critical=False)
    digest = None if isinstance(key, ed448.Ed448PrivateKey) else hashes.SHA256()
    pem = serialization.Encoding.PEM
    directory.mkdir(parents=True, exist_ok=True)
    for file in ("tls.crt", "ca.crt"):
        (directory / file).write_bytes(builder.sign(key, digest).public_bytes(pem))
    form = serialization.PrivateFormat.PKCS8
    (directory / "tls.key").write_bytes(key.private_bytes(pem, form, serialization.NoEncryption()))


def test_a_namespace_has_only_its_own_keys(tmp_path: Path) -> None:
    for each in ("shop/web", "shop/web-cacert", "shop/private", "web"):
        put(tmp_path / each)
    store = CredentialStore(tmp_path, "edge")
    expected = {
        Credential(CERTIFICATE, "shop", "web"): "shop/web",
        Credential(CERTIFICATE, "bank", "web"): "",
        Credential(CredentialUse.CLIENT_CERTIFICATE, "bank", "web"): "",
        Credential(CERTIFICATE, "edge", "web"): "web",
        Credential(CERTIFICATE, "istio-system", "web"): "web",
        Credential(CA, "bank", "web"): "web",
        Credential(CERTIFICATE, "bank", "private"): "",
        Credential(CERTIFICATE, "bank", "shop"): "",
        Credential(CERTIFICATE, "bank", "shop/private"): "",
        Credential(CERTIFICATE, "bank", "../shop/private"): "",
        Credential(CA, "shop", "web"): "shop/web",
        Credential(ISTIO_CA, "shop", "web"): "shop/web-cacert",
    }
    assert {each: store.directory_of(each) for each in expected} == expected
    assert all(Credential.from_sds_name(each.sds_name) == each for each in expected)


def test_a_path_does_not_lead_into_another_namespace(tmp_path: Path) -> None:
    root = tmp_path / "credentials"
    for each in (root / "bank/own", root / "flat", tmp_path / "outside"):
        put(each)
    put(root / "shop/web")
    (root / "shop/linked").mkdir()
    for file in ("tls.crt", "tls.key"):
        (root / "shop/linked" / file).symlink_to(tmp_path / "outside" / file)
    (tmp_path / "alias").symlink_to(root / "shop/web")
    store = CredentialStore(root, "edge")

    def load(namespace: str, directory: str) -> tuple[bytes, ...]:
        files = (f"{root}/{directory}/tls.crt", f"{root}/{directory}/tls.key")
        return store.load(Credential(CERTIFICATE, namespace, files=files)).content

    for directory in ("shop/web", "shop/linked"):
        assert load("shop", directory)
    for directory in ("shop/web", "shop/linked", "../alias", "bank/own/../../shop/web"):
        for namespace in ("edge", ""):
            with pytest.raises(LookupError, match="belongs to the namespace"):
                load(namespace, directory)
    for directory in ("shop/web", "bank/own/../../shop/web", "bank/..", "flat", "../outside"):
        with pytest.raises(LookupError, match="may use only its own keys"):
            load("bank", directory)
    for namespace in ("edge", "istio-system"):
        assert load(namespace, "flat")
        assert load(namespace, "../outside")


def test_files_that_envoy_would_reject_are_reported_and_not_served(tmp_path: Path) -> None:
    put(tmp_path / "good")
    put(tmp_path / "curve", ec.generate_private_key(ec.SECP256K1()))
    put(tmp_path / "algorithm", ed448.Ed448PrivateKey.generate())
    put(tmp_path / "nameless", subject="O=a")
    put(tmp_path / "staple", extension=x509.TLSFeature([x509.TLSFeatureType.status_request]))
    for each in ("mismatch", "pipe"):
        put(tmp_path / each)
    shutil.copy(tmp_path / "good/tls.key", tmp_path / "mismatch")
    (tmp_path / "pipe/tls.key").unlink()
    os.mkfifo(tmp_path / "pipe/tls.key")
    (tmp_path / "good/ca.crl").write_text("garbage")
    store = CredentialStore(tmp_path, "edge")
    errors = store.inventory(CERTIFICATE)
    assert errors.pop("good") == ""
    expected = {
        "curve": "unsupported key",
        "algorithm": "unsupported key",
        "nameless": "neither a common name",
        "staple": "OCSP stapling",
        "mismatch": "mismatch/tls.key",
        "pipe": "not a regular file",
    }
    assert errors.keys() == expected.keys()
    for name, text in expected.items():
        assert text in errors[name]
        assert not store.load(Credential(CERTIFICATE, "edge", name)).content
    assert store.load(Credential(CredentialUse.CLIENT_CERTIFICATE, "edge", "nameless")).content
    assert "ca.crl is not a revocation list" in store.inventory(CA)["good"]


@pytest.mark.parametrize("in_use", [3, 2_000])
def test_oversized_report_keeps_errors_and_is_marked_incomplete(in_use: int) -> None:
    entries = {"a/bad": "malformed"} | {f"shop/certificate-{at}": "" for at in range(2_000)}
    used = GatewayReport(dict(list(entries.items())[:in_use]))
    metadata = with_report({"label": "x" * 9_000}, GatewayReport(entries, is_complete=True), used)
    assert sum(len(name + value) for name, value in metadata.items()) <= METADATA_BYTES_MAX
    report = GatewayReport.decode(metadata[REPORT_KEY])
    assert report.error_of(Credential(CERTIFICATE, "a", "bad"), "edge") == "malformed"
    assert report.error_of(Credential(CERTIFICATE, "shop", "certificate-1999"), "edge") == ""
