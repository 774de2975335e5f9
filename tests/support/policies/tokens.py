"""Signs the JWTs of generated requests, and puts them where the request says."""

from __future__ import annotations

import hashlib
import json
from base64 import urlsafe_b64encode

import jwt

from tests.support.policies.model import Request, Token

__all__ = ("HEADER_PREFIX", "jwks", "on_the_wire")

HEADER_PREFIX = "Token "
"""Precedes a token in a custom header."""
_TIMES = {"expired": {"exp": 1_000_000_000}, "premature": {"nbf": 4_000_000_000}}


def _secret(issuer: str) -> bytes:
    return hashlib.sha256(issuer.encode()).digest()


def jwks(issuer: str) -> str:
    key = urlsafe_b64encode(_secret(issuer)).decode().rstrip("=")
    return json.dumps({"keys": [{"kty": "oct", "alg": "HS256", "k": key}]})


def _encode(token: Token) -> str:
    if token.defect == "malformed":
        return "not-a-token"
    signer = "forger" if token.defect == "forged" else token.claims["iss"]
    claims = {"exp": 4_100_000_000, **token.claims, **_TIMES.get(token.defect, {})}
    return jwt.encode(claims, jwt.Key.load(_secret(signer), "HS256"), "HS256")


def on_the_wire(request: Request) -> tuple[str, dict[str, str]]:
    """Returns the path with its query, and the headers other than Host."""
    query, headers = "next=/admin", dict(request.headers)
    if request.token:
        text = _encode(request.token)
        match request.token.location.split(":"):
            case ["authorization"]:
                headers["authorization"] = f"Bearer {text}"
            case ["header", name]:
                headers[name] = HEADER_PREFIX + text
            case ["cookie", name]:
                headers["cookie"] = f"theme=dark; {name}={text}"
            case [*_, name]:
                query += f"&{name}={text}"
    return f"{request.path}?{query}", headers
