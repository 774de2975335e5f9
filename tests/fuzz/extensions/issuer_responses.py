"""Fuzz targets for a token issuer's discovery document and JWKS."""

from __future__ import annotations

from kvstore.extensions.mesh.agent.jwks.discovery import KeyFetchError, jwks_uri_of, public_keys
from tests.fuzz.registry import Target, stateless

__all__ = ("TARGETS",)

_ISSUER = "https://login.example.com"
_CONFIGURATION = b'{"issuer": "https://login.example.com", "jwks_uri": "https://a.b/keys"}'
_KEYS = b'{"keys": [{"kty": "RSA", "n": "AQAB", "e": "AQAB"}, {"kty": "oct", "k": "AA"}]}'

TARGETS = (
    Target(
        "issuer discovery document",
        stateless(lambda data: jwks_uri_of(_ISSUER, data)),
        (KeyFetchError,),
        lambda: [_CONFIGURATION],
        (b'"issuer"', b'"jwks_uri"', b"https://", b"http://", b"null"),
    ),
    Target(
        "issuer JWKS",
        stateless(lambda data: public_keys("https://a.b/keys", data)),
        (KeyFetchError,),
        lambda: [_KEYS],
        (b'"keys"', b'"kty"', b'"EC"', b"[", b"null"),
    ),
)
