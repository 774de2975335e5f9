"""Tests of the descriptions of certificate, key and CRL files."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from kvstore.security.certificate_info import explain
from kvstore.security.pem_files import BadFileError
from tests.support.builds import on_path
from tests.support.certificates import SERVERS_ONLY, CertificateAuthority

OF_THE_USA = """\
-----BEGIN CERTIFICATE-----
MIIBHzCBx6ADAgECAgEFMAoGCCqGSM49BAMCMBoxCjAIBgNVBAMMAXgxDDAKBgNV
BAYTA1VTQTAeFw0yNjEyMjIwNzQxMTFaFw0yNzAzMjIwNzQxMTFaMBoxCjAIBgNV
BAMMAXgxDDAKBgNVBAYTA1VTQTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABNjV
4DywTCc7y9xbfNdN0+AQWeqtVEKCxi1KRefOqHdFFqe5qVbTdfIzwNe2KZ7nLe8X
pxh/zKvmA0wo1qyDvKswCgYIKoZIzj0EAwIDRwAwRAIgY9GfI9+TZgirwdVcefiJ
uk7pmHPgJer0RGjpXiOpUzwCIDVuk/BoZMIZeVRQ+UDdlUD9Ybn9FJLUuAwXo0xI
EwP/
-----END CERTIFICATE-----
"""
"""A certificate with a three-letter country code, where the standard requires two."""


def test_certificate_is_linked_to_its_ca_and_key(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path, "ca")
    own = ca.issue("alice", ["n1", "10.0.0.1"], days=10, uses=SERVERS_ONLY)
    (info,) = explain([own.cert])
    assert (info["kind"], info["name"], info["uses"]) == ("certificate", "alice", ["servers"])
    assert info["hosts"] == ["n1", "10.0.0.1"]
    assert (info["signedBy"], info["signerFile"]) == ("ca", str(ca.file))
    assert (info["keyFile"], info["daysLeft"]) == (str(own.key), 9)
    (key,) = explain([own.key])
    assert (key["kind"], key["certificateFile"]) == ("key", str(own.cert))
    (authority,) = explain([ca.file])
    assert (authority["kind"], authority["selfSigned"], authority["keyFile"]) == (
        "authority",
        True,
        "",
    )


def test_files_in_other_directories_are_used_if_listed(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path / "ca", "ca")
    own = ca.issue("alice", days=-1)
    alone = tmp_path / "alone.der"
    alone.write_bytes(own.certificate.public_bytes(Encoding.DER))
    (info,) = explain([alone])
    assert (info["signerFile"], info["keyFile"], info["daysLeft"]) == ("", "", -2)
    # Another CA with the same name is not its issuer.
    impostor = CertificateAuthority(tmp_path / "other", "ca")
    assert explain([alone, impostor.file])[0]["signerFile"] == ""
    info, *_ = explain([alone, ca.file, own.key])
    assert (info["signerFile"], info["keyFile"]) == (str(ca.file), str(own.key))


def test_crl_is_described(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path, "ca")
    bob = ca.issue("bob")
    for form in ("PEM", "DER"):
        (tmp_path / "revoked").write_bytes(ca.revoke(bob, form=form))
        (info,) = explain([tmp_path / "revoked"])
        assert info["serials"] == [f"{bob.certificate.serial_number:x}"]
        assert info["signerFile"] == str(ca.file)


def test_file_without_readable_objects_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "text.pem").write_text("-----BEGIN CERTIFICATE-----\nx\n-----END CERTIFICATE-----")
    with pytest.raises(BadFileError, match="contains no readable certificate"):
        explain([tmp_path / "text.pem"])
    with pytest.raises(BadFileError, match="is a directory"):
        explain([tmp_path])


@pytest.mark.integration
def test_three_letter_country_code_causes_no_warning(tmp_path: Path) -> None:
    (tmp_path / "usa.pem").write_text(OF_THE_USA)
    command = [sys.executable, "-m", "kvstore.cli.main", "cert", "show", str(tmp_path / "usa.pem")]
    done = subprocess.run(command, capture_output=True, text=True, env=on_path())
    assert (done.returncode, done.stderr) == (0, "")
