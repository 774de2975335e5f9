"""Selects the kind of token that tests use: `KVSTORE_TEST_TOKENS=simple`, `jwt` or `long-lived`.

With `jwt`, members issue signed tokens. With `long-lived`, the helpers that log in create a
long-lived token instead. `tests/process/security/test_token_kinds.py` runs the authentication tests
with each kind.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Final
from uuid import uuid4

from kvstore.pb import tokens_pb2
from kvstore.security.settings import LoginConfig

__all__ = (
    "CREATE",
    "JWT",
    "KIND",
    "KINDS",
    "VARIABLE",
    "create_request",
    "flags",
    "logins",
    "only",
)

VARIABLE: Final = "KVSTORE_TEST_TOKENS"
KINDS: Final = ("simple", "jwt", "long-lived")
KIND: Final = os.environ.get(VARIABLE) or "simple"
assert KIND in KINDS, f"{VARIABLE} is {KIND!r}, but must be one of {KINDS}"

CREATE: Final = "/kvstore.auth.v1.Tokens/Create"
JWT: Final = {"sign-method": "HS256", "priv-key": str(Path(__file__))}
"""Any file can serve as an HMAC secret."""


def logins(config: LoginConfig | None = None, kind: str = KIND) -> LoginConfig:
    """Returns the settings of an in-process member, by default with a low bcrypt cost."""
    config = config or LoginConfig(bcrypt_cost=4)
    is_default = config.tokens == "simple"
    return replace(config, tokens="jwt", jwt=JWT) if kind == "jwt" and is_default else config


def flags(kind: str = KIND) -> list[str]:
    """Returns the flags of a member process."""
    options = ",".join(f"{name}={value}" for name, value in JWT.items())
    return [f"--auth-token=jwt,{options}"] if kind == "jwt" else []


def create_request(user: str) -> tokens_pb2.CreateTokenRequest:
    """Returns the request for a long-lived token with a unique name."""
    return tokens_pb2.CreateTokenRequest(name=f"t{uuid4().hex}", user=user)


def only(*kinds: str):
    """Collects a test only with the kinds of token whose behavior it describes."""

    def mark(test):
        test.__test__ = KIND in kinds
        return test

    return mark
