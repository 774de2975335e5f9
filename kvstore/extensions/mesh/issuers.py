"""JWT key discovery: the protocol between members, Envoy and the agent.

Envoy cannot perform OpenID Connect Discovery; it only fetches keys from a fixed URL. If members
did, any policy author could make them connect to arbitrary addresses. Envoy's local agent does it
instead (`kvstore.extensions.mesh.agent.jwks`). It has the same network position as Envoy, which
already fetches the URLs in policies.

    member ──► Envoy: fetch this issuer's keys from the cluster `issuers`, at this path
    Envoy  ──► agent: requests that path over a Unix socket
    agent  ──► issuer: requests the discovery document, then the keys
    agent  ──► members: reports one line per issuer, as a health check result

The agent also fetches the keys at a `jwksUri`, because Envoy would keep its cached keys when the
issuer publishes an empty set (`kvstore.extensions.mesh.key_sets`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import parse_qs, urlencode, urlsplit

ISSUERS: Final = "issuers"
"""The static cluster through which Envoy reaches its agent."""
KEYS_LOADED: Final = "its keys are known"
_CONFIGURATION: Final = "/.well-known/openid-configuration"


def configuration_url(issuer: str) -> str:
    """Returns the URL of an issuer's OpenID Connect Discovery 1.0 document, or an empty string if
    the issuer is not a URL."""
    try:
        found = urlsplit(issuer)
        has_port = found.port != 0
    except ValueError:
        return ""
    is_plain = issuer.isascii() and issuer.isprintable() and not set(issuer) & set(" ?#@\\")
    if found.scheme not in ("http", "https") or not found.hostname or not is_plain or not has_port:
        return ""
    return issuer.removesuffix("/") + _CONFIGURATION


class KeyRequest(NamedTuple):
    """Envoy's request to its agent for an issuer's keys."""

    issuer: str
    timeout_ms: int
    """The timeout for the issuer's responses."""
    is_key_set: bool = False
    """Whether `issuer` is the URL of the key set itself, so that there is no discovery."""

    @property
    def url(self) -> str:
        """The request as a URL."""
        name = "jwks_uri" if self.is_key_set else "issuer"
        return f"http://{ISSUERS}/?{urlencode({name: self.issuer, 'timeout_ms': self.timeout_ms})}"

    @classmethod
    def of_path(cls, path: str) -> KeyRequest:
        """Parses the path of such a URL. Raises `ValueError`."""
        query = parse_qs(urlsplit(path).query)
        source = "jwks_uri" if "jwks_uri" in query else "issuer"
        if not all(len(query.get(name, ())) == 1 for name in (source, "timeout_ms")):
            raise ValueError(f"invalid key request {path!r:.200}")
        return cls(query[source][0], int(query["timeout_ms"][0]), source == "jwks_uri")


def format_key_status(problems: Mapping[str, str]) -> str:
    """Formats the agent's check result. `problems` maps each issuer to its error, or to an empty
    string. Errors come first because long results are truncated."""
    ordered = sorted(problems.items(), key=lambda it: (not it[1], it[0]))
    return "\n".join(f"{issuer}: {problem or KEYS_LOADED}" for issuer, problem in ordered)


def parse_key_status(text: str) -> dict[str, str]:
    """Parses the output of `format_key_status`."""
    lines = (line.partition(": ") for line in text.splitlines())
    return {issuer: "" if problem == KEYS_LOADED else problem for issuer, _, problem in lines}
