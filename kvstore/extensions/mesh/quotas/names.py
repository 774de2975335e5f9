"""Validation of client names, plan names and API keys, and the layout of their store keys.

/kvstore/gateway/plans/<plan>               the plan's limits
/kvstore/gateway/clients/<client>           the client's plan and API key digests (SHA-256)
/kvstore/gateway/quotas/<client>            the granted part of its quotas
/kvstore/gateway/quotas/<client>/<service>  the same for a per-service quota
/kvstore/gateway/usage/<day>/<client>       its request counts, by hour
"""

from __future__ import annotations

import re
from typing import Final

from kvstore.model.names import ValidationError, check_label

CLIENT_CHARS_MAX: Final = 64
KEY_CHARS_MIN: Final = 16
"""Minimum length of an imported key. The store holds its SHA-256 digest, from which a shorter key
could be brute-forced."""
KEY_CHARS_MAX: Final = 1_000

GATEWAY_PREFIX: Final = b"/kvstore/gateway/"
USAGE_PREFIX: Final = GATEWAY_PREFIX + b"usage/"
"""Usage counters. There can be 100,000 of them, and they are not needed in memory."""
PLANS_PREFIX: Final = GATEWAY_PREFIX + b"plans/"
CLIENTS_PREFIX: Final = GATEWAY_PREFIX + b"clients/"
QUOTAS_PREFIX: Final = GATEWAY_PREFIX + b"quotas/"

_API_KEY = re.compile(r"[!-~]+")
_CLIENT = re.compile(r"[a-z0-9]([a-z0-9._@+-]*[a-z0-9])?")


def read_client_name(text: str) -> str:
    """Validates a client name and returns it in lowercase. Raises `ValidationError`."""
    name = text.strip().lower()
    if not name:
        raise ValidationError("client name must not be empty")
    if len(name) > CLIENT_CHARS_MAX:
        raise ValidationError(
            f"client name is too long: {len(name)} characters (maximum {CLIENT_CHARS_MAX})"
        )
    if not _CLIENT.fullmatch(name):
        raise ValidationError(
            f"invalid client name {text!r:.100}: use letters, digits and . _ @ + -, and start and "
            "end with a letter or digit"
        )
    return name


def read_plan_name(text: str) -> str:
    """Validates a plan name and returns it in lowercase. Raises `ValidationError`."""
    return check_label(text.strip().lower(), "plan")


def read_api_key(text: str) -> str:
    """Validates an imported API key, stripping surrounding whitespace. Raises `ValidationError`,
    whose message never contains the key."""
    key = text.strip()
    if not KEY_CHARS_MIN <= len(key) <= KEY_CHARS_MAX:
        raise ValidationError(
            f"API key must have {KEY_CHARS_MIN} to {KEY_CHARS_MAX} characters, not {len(key)}; "
            "shorter keys can be guessed"
        )
    if not _API_KEY.fullmatch(key):
        raise ValidationError(
            "API key must contain only printable ASCII characters, without spaces"
        )
    return key


def plan_key(plan: str) -> bytes:
    """Returns the store key of a plan."""
    return PLANS_PREFIX + plan.encode()


def client_key(client: str) -> bytes:
    """Returns the store key of a client."""
    return CLIENTS_PREFIX + client.encode()


def quota_key(client: str) -> bytes:
    """Returns the store key of a client's granted totals."""
    return QUOTAS_PREFIX + client.encode()


def usage_key(day: str, client: str) -> bytes:
    """Returns the store key of a client's usage on a day, such as 2026-01-31."""
    return USAGE_PREFIX + f"{day}/{client}".encode()
