"""A minimal JWT issuer with OpenID discovery and a JWKS endpoint."""

from __future__ import annotations

import json
import time
from http.server import BaseHTTPRequestHandler
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

from tests.support.certificates import IssuedCertificate
from tests.support.mesh.web_backends import LoopbackServer

__all__ = ("Issuer",)


class Issuer(LoopbackServer):
    """A token issuer on loopback."""

    def __init__(
        self, port: int = 0, issued: IssuedCertificate | None = None, path: str = ""
    ) -> None:
        """Serves HTTPS if given a certificate. `path` is appended to the issuer name."""
        super().__init__(_Handler, port, issued)
        self.origin = f"{'https' if issued else 'http'}://127.0.0.1:{self.server_port}"
        self.name = self.origin + path
        self.requests: list[str] = []
        """Requested paths, in order."""
        self.overrides: dict[str, tuple[int, bytes]] = {}
        """Response overrides by path."""
        self.configuration: dict[str, Any] = {
            "issuer": self.name,
            "jwks_uri": f"{self.origin}/keys",
        }
        """The OpenID configuration."""
        self.rotate_key("one")
        self.start()

    def rotate_key(self, kid: str) -> None:
        """Replaces the signing key."""
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._kid = kid
        public = ECAlgorithm.to_jwk(self._key.public_key(), as_dict=True)
        self.keys: list[dict[str, Any]] = [{**public, "kid": kid}]

    def token(self, subject: str = "alice", **claims: Any) -> str:
        payload = {"iss": self.name, "sub": subject, "exp": int(time.time()) + 3_600, **claims}
        return jwt.encode(payload, jwt.Key.load(self._key, "ES256"), "ES256", {"kid": self._kid})

    def bearer(self, subject: str = "alice", **claims: Any) -> dict[str, str]:
        """Returns request headers with a new token."""
        return {"authorization": f"Bearer {self.token(subject, **claims)}"}


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        issuer = self.server
        assert isinstance(issuer, Issuer)
        issuer.requests.append(self.path)
        pages = {
            f"{issuer.name.removeprefix(issuer.origin).rstrip('/')}"
            "/.well-known/openid-configuration": issuer.configuration,
            "/keys": {"keys": issuer.keys},
        }
        found = pages.get(self.path)
        default = (200 if found else 404, json.dumps(found).encode())
        status, body = issuer.overrides.get(self.path, default)
        self.send_response(status)
        self.send_header("content-type", "application/json")
        if 300 <= status < 400:
            self.send_header("location", body.decode())
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Suppresses the request log."""
