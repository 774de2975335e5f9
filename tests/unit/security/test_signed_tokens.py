"""Tests of JWT keys and required claims."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from kvstore.errors import INVALID_AUTH_TOKEN, VERIFY_ONLY_KEY, EtcdError
from kvstore.security.signed_tokens import BadKeyError, SignedTokens
from tests.support.certificates import CertificateAuthority


def write_keys(directory: Path, name: str, key: Any) -> dict[str, str]:
    private, public = directory / f"{name}.key", directory / f"{name}.pub"
    pem = serialization.Encoding.PEM
    private.write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    public.write_bytes(
        key.public_key().public_bytes(pem, serialization.PublicFormat.SubjectPublicKeyInfo)
    )
    return {"priv_key": str(private), "pub_key": str(public)}


def is_rejected(tokens: SignedTokens, token: str) -> bool:
    with pytest.raises(EtcdError) as raised:
        tokens.read(token)
    return raised.value == INVALID_AUTH_TOKEN


@pytest.mark.integration
def test_token_is_verified_only_with_matching_key(tmp_path: Path) -> None:
    keys = {
        "RS256": rsa.generate_private_key(65537, 2048),
        "ES256": ec.generate_private_key(ec.SECP256R1()),
        "EdDSA": ed25519.Ed25519PrivateKey.generate(),
    }
    issued = {}
    for method, key in keys.items():
        files = write_keys(tmp_path, method, key)
        token = SignedTokens(method, 60, **files).sign("al", 7)
        reader = SignedTokens(method, 60, pub_key=files["pub_key"])
        claims = reader.read(token)
        assert (claims.user, claims.revision) == ("al", 7)
        assert 50 < claims.expires_s - time.time() <= 60
        with pytest.raises(EtcdError) as raised:
            reader.sign("al", 7)
        assert raised.value == VERIFY_ONLY_KEY
        issued[method] = reader, token, files
    assert is_rejected(issued["RS256"][0], issued["ES256"][1])
    other = write_keys(tmp_path, "other", rsa.generate_private_key(65537, 2048))
    pair = {"priv_key": other["priv_key"], "pub_key": issued["RS256"][2]["pub_key"]}
    with pytest.raises(BadKeyError, match="keys don't match"):
        SignedTokens("RS256", 60, **pair)


def test_certificate_can_be_used_as_public_key(tmp_path: Path) -> None:
    """etcd's documentation uses a certificate in its example."""
    issued = CertificateAuthority(tmp_path).issue("tokens")
    both = {"priv_key": str(issued.key), "pub_key": str(issued.cert)}
    token = SignedTokens("ES256", 60, **both).sign("al", 7)
    reader = SignedTokens("ES256", 60, pub_key=str(issued.cert))
    assert reader.read(token)[:2] == ("al", 7)
    with pytest.raises(BadKeyError, match="invalid key file"):
        SignedTokens("RS256", 60, pub_key=str(issued.cert))
    with pytest.raises(BadKeyError, match="found no PUBLIC KEY or CERTIFICATE"):
        SignedTokens("ES256", 60, pub_key=str(issued.key))


def test_required_claims_are_validated(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"s" * 64)
    tokens = SignedTokens("HS256", 60, priv_key=str(secret))
    now = int(time.time())

    def token(method: str = "HS256", **claims: Any) -> str:
        return jwt.encode(claims, jwt.Key.load(b"s" * 64, method), algorithm=method)

    good = tokens.read(token(username="al", revision=3, iat=now + 99))
    assert good.expires_s == float("inf")
    for wrong in (
        token(revision=3),
        token(username="al"),
        token(username="al", revision="3"),
        token(username="al", revision=-1),
        token(username="al", revision=True),
        token(username="al", revision=3, nbf=now + 99),
        token(username="al", revision=3, exp=now - 1),
        token("HS512", username="al", revision=3),
        jwt.encode({"username": "al", "revision": 3}, None, algorithm="none"),  # type: ignore[arg-type]
        "a.b.c",
        "",
    ):
        assert is_rejected(tokens, wrong)


def test_unusable_key_error_names_file(tmp_path: Path) -> None:
    empty = tmp_path / "empty"
    empty.write_bytes(b"")
    with pytest.raises(BadKeyError, match="gone: No such file"):
        SignedTokens("RS256", 60, priv_key=str(tmp_path / "gone"))
    with pytest.raises(BadKeyError, match="empty: found no PRIVATE KEY"):
        SignedTokens("RS256", 60, priv_key=str(empty))
    files = write_keys(tmp_path, "ec", ec.generate_private_key(ec.SECP256R1()))
    with pytest.raises(BadKeyError, match=r"invalid key file .*ec\.key"):
        SignedTokens("RS256", 60, priv_key=files["priv_key"])
