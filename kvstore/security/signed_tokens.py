"""JWT auth tokens, with etcd's options. Any member with the key accepts them until they expire."""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.errors import INVALID_AUTH_TOKEN, VERIFY_ONLY_KEY
from kvstore.security.settings import LoginConfig

METHODS: Final = (
    *("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    *("ES256", "ES384", "ES512", "EdDSA", "HS256", "HS384", "HS512"),
)


class BadKeyError(ValueError):
    """A key cannot be used. The message names the file."""


class Claims(NamedTuple):
    """The claims of a valid token."""

    user: str
    revision: int
    """The auth revision when the token was issued."""
    expires_s: float
    """The expiry time in Unix time; infinite if the token never expires."""


class SignedTokens:
    """Signs and verifies JWTs. `priv_key` and `pub_key` are file paths."""

    def __init__(self, method: str, ttl_s: float, *, priv_key: str = "", pub_key: str = "") -> None:
        """Loads the keys. Raises BadKeyError."""
        import jwt

        self._jwt = jwt
        self._method = method
        self._ttl_s = ttl_s
        algorithm = jwt.get_algorithm_by_name(method)
        if method.startswith("HS"):
            signing = verifying = _load_key(algorithm, priv_key)
        else:
            signing, verifying = _load_key_pair(algorithm, priv_key, pub_key)
        self._signing_key = None if signing is None else jwt.Key.load(signing, method)
        self._verifying_key = jwt.Key.load(verifying, method)

    def sign(self, user: str, revision: int) -> str:
        """Issues a token. Raises VERIFY_ONLY_KEY if only the public key is configured."""
        if self._signing_key is None:
            raise VERIFY_ONLY_KEY
        claims = {
            "username": user,
            "revision": revision,
            "exp": int(time.time() + self._ttl_s),
            "jti": secrets.token_urlsafe(9),  # so that a logout ends no login of the same second
        }
        return str(self._jwt.encode(claims, self._signing_key, algorithm=self._method))

    def read(self, token: str) -> Claims:
        """Verifies a token and returns its claims. Raises INVALID_AUTH_TOKEN."""
        try:
            claims: Mapping[str, Any] = self._jwt.decode(
                token,
                self._verifying_key,
                algorithms=[self._method],
                options={"verify_iat": False, "verify_aud": False, "verify_iss": False},
            )
        except self._jwt.InvalidTokenError, ValueError:
            raise INVALID_AUTH_TOKEN from None
        user, revision = claims.get("username"), claims.get("revision")
        if type(revision) is float and revision.is_integer():
            revision = int(revision)
        if type(user) is not str or type(revision) is not int or not 0 <= revision < 2**64:
            raise INVALID_AUTH_TOKEN
        return Claims(user, revision, float(claims.get("exp", "inf")))


def signed_tokens(config: LoginConfig) -> SignedTokens | None:
    """Returns the JWT signer, or None if JWTs are not configured. Raises BadKeyError."""
    if config.tokens != "jwt":
        return None
    options = config.jwt
    return SignedTokens(
        options["sign-method"],
        config.token_ttl_s,
        priv_key=options.get("priv-key", ""),
        pub_key=options.get("pub-key", ""),
    )


def _load_key_pair(algorithm: Any, priv_key: str, pub_key: str) -> tuple[Any, Any]:
    """Returns the private key, or None if there is none, and the public key."""
    private = _load_key(algorithm, priv_key, "PRIVATE KEY") if priv_key else None
    if private is not None and not pub_key:
        return private, private.public_key()
    public = _load_key(algorithm, pub_key, "PUBLIC KEY", "CERTIFICATE")
    if private is not None and public != private.public_key():
        raise BadKeyError(f"auth: public and private keys don't match: {pub_key} and {priv_key}")
    return private, public


def _load_key(algorithm: Any, path: str, *kinds: str) -> Any:
    """Loads a key. `kinds` are the accepted PEM labels; without any, the file is an HMAC secret."""
    try:
        content = Path(path).read_bytes()
    except OSError as error:
        raise BadKeyError(f"cannot read key file {path}: {error.strerror}") from None
    try:
        found = [kind for kind in kinds if f"{kind}-----".encode() in content]
        if kinds and not found:
            raise ValueError(f"found no {' or '.join(kinds)}")
        if found == ["CERTIFICATE"]:
            content = _key_of_certificate(content)
        return algorithm.prepare_key(content)
    except Exception as error:
        raise BadKeyError(f"invalid key file {path}: {error}") from None


def _key_of_certificate(content: bytes) -> bytes:
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    key = x509.load_pem_x509_certificate(content).public_key()
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
