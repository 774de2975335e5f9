"""Validates the flags for authentication and browser access."""

from __future__ import annotations

from urllib.parse import urlsplit

from kvstore.base.go_values import parse_duration
from kvstore.security.settings import LoginConfig
from kvstore.security.signed_tokens import METHODS
from kvstore.server.settings import Settings, UsageError, parse_setting, reject_if

__all__ = (
    "allowed_hosts",
    "allowed_origins",
    "build_login_config",
)

_JWT_OPTIONS = ("sign-method", "priv-key", "pub-key", "ttl")
_TOKEN_TTL_S = 300.0
_DEFAULT_COST = 10
_DEFAULT_PORTS = {"http": ":80", "https": ":443"}


def build_login_config(settings: Settings, notes: list[str]) -> LoginConfig:
    """Validates the authentication flags. Raises UsageError."""
    origin = settings.origin("auth-token")
    kind, *parts = settings.text("auth-token").split(",")
    reject_if(kind not in ("", "simple", "jwt"), f"{origin} is {kind!r}, but must be simple or jwt")
    options: dict[str, str] = {}
    for part in parts:
        name, equals, value = part.partition("=")
        if not equals or name in options:
            problem = "specified twice" if equals else "not of the form name=value"
            raise UsageError(f"{origin}: the option {name!r} is {problem}")
        options[name] = value
    ttl_s = float(settings.int("auth-token-ttl") or _TOKEN_TTL_S)
    reject_if(ttl_s < 0, f"{settings.origin('auth-token-ttl')} must not be negative")
    if kind == "jwt":
        ttl_s = _check_jwt(origin, options)
    unknown = [name for name in options if kind != "jwt" or name not in _JWT_OPTIONS]
    if unknown:
        notes.append(f"{origin}: the options {', '.join(unknown)} have no effect")
    cost = settings.int("bcrypt-cost")
    if not 4 <= cost <= 31:
        notes.append(
            f"{settings.origin('bcrypt-cost')} is {cost}, but must be from 4 to 31; using "
            f"{_DEFAULT_COST}"
        )
        cost = _DEFAULT_COST
    return LoginConfig(kind, options, ttl_s, cost)


def _check_jwt(origin: str, options: dict[str, str]) -> float:
    """Validates the JWT options and returns the token lifetime in seconds."""
    method = options.get("sign-method", "")
    reject_if(
        method not in METHODS,
        f"{origin}: sign-method is {method!r}, but must be {' or '.join(METHODS)}",
    )
    reject_if(
        "priv-key" not in options and ("pub-key" not in options or method.startswith("HS")),
        f"{origin}: a key file is required; add priv-key=FILE",
    )
    ttl_s = parse_setting(f"{origin}: ttl", parse_duration, options.get("ttl", "5m"))
    reject_if(ttl_s <= 0, f"{origin}: ttl must be greater than 0")
    return ttl_s


def allowed_origins(settings: Settings, notes: list[str]) -> tuple[str, ...]:
    """Returns the `--cors` origins as browsers send them, without default ports."""
    origins = []
    for text in settings.list("cors"):
        parts = urlsplit(text)
        if text != "*" and (not parts.netloc or parts.path or parts.query):
            notes.append(
                f"{settings.origin('cors')} contains {text!r}, which matches no origin; use "
                "scheme, host and port, as in http://app.example:8080"
            )
        origins.append(text.lower().removesuffix(_DEFAULT_PORTS.get(parts.scheme, " ")))
    return tuple(origins)


def allowed_hosts(settings: Settings, notes: list[str]) -> tuple[str, ...]:
    """Returns the `--host-whitelist` entries, which are matched exactly, as in etcd."""
    hosts = settings.list("host-whitelist")
    notes.extend(
        (
            f"{settings.origin('host-whitelist')} contains {text!r}, which matches no request; "
            "specify the host without scheme and port"
        )
        for text in hosts
        if "/" in text or text.count(":") == 1
    )
    return hosts
