"""Translates a Consul HTTP, TCP or gRPC check definition into a `Check`. Performs no I/O."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Mapping
from string import punctuation
from typing import Any, Final
from urllib.parse import quote, unquote_to_bytes

from kvstore.model.checks import limits
from kvstore.model.checks.spec import (
    RESERVED_HEADERS,
    BadCheckError,
    Check,
    GrpcProbe,
    HttpProbe,
    Probe,
    TcpProbe,
    split_url,
    validate,
)

DEFAULT_TIMEOUT_S: Final = 10.0
DEFAULT_HEADERS: Final[Mapping[str, str]] = {
    "Accept": "text/plain, text/*, */*",
    "User-Agent": "Consul Health Check",
}
"""Applications choose the response format and filter their access logs by these headers."""
_URL: Final = re.compile(r"([^/?#]*//)?(?:([^/?#]*)@)?([^/?#]*)(.*)", re.DOTALL)
"""Groups: the scheme, the credentials, the host with its port, and the rest."""


def check_from_consul(raw: Mapping[str, Any], name: str) -> Check:
    """Returns the validated check. Raises `BadCheckError`.

    `raw` has the field names of Consul's HTTP API, with durations in seconds. It must contain
    `Interval` and one of `HTTP`, `TCP` and `GRPC`.
    """
    timeout_s = raw.get("Timeout", 0.0)
    critical_after = max(raw.get("FailuresBeforeCritical", 0), 1)
    warning_after = max(raw.get("FailuresBeforeWarning", 0), 0)
    return validate(
        Check(
            _probe(raw),
            name,
            max(raw["Interval"], limits.INTERVAL_MIN_S),
            max(timeout_s, limits.TIMEOUT_MIN_S) if timeout_s > 0 else DEFAULT_TIMEOUT_S,
            healthy_after=max(raw.get("SuccessBeforePassing", 0), 1),
            unhealthy_after=critical_after,
            degraded_after=0 if warning_after == critical_after else warning_after,
        )
    )


def _probe(raw: Mapping[str, Any]) -> Probe:
    if raw.get("HTTP"):
        return _http_probe(raw)
    if raw.get("TCP"):
        tls = {"use_tls": True, **_tls(raw)} if raw.get("TCPUseTLS") else {}
        return TcpProbe(_address(raw["TCP"]), **tls)
    target, _, service = raw["GRPC"].partition("/")
    tls = {"use_tls": True, **_tls(raw)} if raw.get("GRPCUseTLS") else {}
    return GrpcProbe(_address(target), service, **tls)


def _http_probe(raw: Mapping[str, Any]) -> HttpProbe:
    """Moves credentials from the URL to a header, because URLs appear in output and in errors."""
    parts = _URL.fullmatch(raw["HTTP"])
    assert parts is not None  # every group is optional
    scheme, credentials, address, rest = parts.groups("")
    url = scheme + _address(address) + quote(rest, safe=punctuation)
    if "@" in rest:
        try:
            split_url(url)
        except BadCheckError:  # its message could contain a password
            raise BadCheckError(
                "invalid URL: expected http://user:password@host:port/path, with any /, ? or # in "
                "the credentials percent-encoded"
            ) from None
    headers = {
        name: ", ".join(values)
        for name, values in raw.get("Header", {}).items()
        if values and name.lower() not in RESERVED_HEADERS  # the probe sets these itself
    }
    defaults = dict(DEFAULT_HEADERS)
    if credentials:
        user, _, password = credentials.partition(":")
        token = b64encode(unquote_to_bytes(f"{user}:{password}")).decode()
        defaults["Authorization"] = f"Basic {token}"
    given = {name.lower() for name in headers}
    headers.update((name, text) for name, text in defaults.items() if name.lower() not in given)
    follow = not raw.get("DisableRedirects", False)
    # A redirect may lead from http to https.
    tls = _tls(raw) if follow or scheme.lower() == "https://" else {}
    method = raw.get("Method") or "GET"
    return HttpProbe(url, method, headers, follow=follow, body=raw.get("Body", ""), **tls)


def _address(text: str) -> str:
    """Normalizes `host:port`.

    Fabio puts brackets around an IPv4 address. A wildcard address, like an empty host, means the
    host of the Consul agent, which is the host of the service.
    """
    text = re.sub(r"^\[([0-9.]+)\]", r"\1", text)
    return re.sub(r"^(0\.0\.0\.0|\[::\]):", ":", text)


def _tls(raw: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "tls_server_name": raw.get("TLSServerName", ""),
        "tls_skip_verify": raw.get("TLSSkipVerify", False),
    }
