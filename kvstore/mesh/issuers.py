"""Says where an issuer of tokens has its keys, and how members, Envoys and agents speak about that.

Somebody has to ask the issuer, and Envoy cannot: it only fetches keys from a known place. A member
could, but then everybody who may write a document would have members connect to addresses of his
choice. So the agent beside the Envoy asks (`kvstore.agent.issuers`). It is where Envoy is, and
Envoy already fetches keys from the place that a document names.

    member ──► Envoy: the keys of this issuer are at the cluster `issuers`, under this path
    Envoy  ──► agent: that path, over a socket file
    agent  ──► issuer: the page of its configuration, then its keys
    agent  ──► members: a line for each issuer, as one result of the instance's checks

The agent also fetches the keys at a `jwksUri`, because Envoy would keep its cached keys when the
issuer publishes an empty set (`kvstore.mesh.key_sets`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import parse_qs, urlencode, urlsplit

__all__ = (
    "ISSUERS",
    "KNOWN",
    "Question",
    "configuration_url",
    "read_told",
    "write_told",
)

ISSUERS: Final = "issuers"
"""The static cluster by which an Envoy reaches its agent."""
KNOWN: Final = "its keys are known"
_CONFIGURATION: Final = "/.well-known/openid-configuration"


def configuration_url(issuer: str) -> str:
    """Returns the page that says where an issuer's keys are, as OpenID Connect Discovery 1.0 has
    it. Returns an empty text if the issuer's name is no URL, so that there is no such page."""
    try:
        found = urlsplit(issuer)
        has_port = found.port != 0
    except ValueError:
        return ""
    is_plain = issuer.isascii() and issuer.isprintable() and not set(issuer) & set(" ?#@\\")
    if found.scheme not in ("http", "https") or not found.hostname or not is_plain or not has_port:
        return ""
    return issuer.removesuffix("/") + _CONFIGURATION


class Question(NamedTuple):
    """Envoy's question for the keys of an issuer."""

    issuer: str
    timeout_ms: int
    """The time that the issuer has for its answers."""
    is_key_set: bool = False
    """Whether `issuer` is the URL of the key set itself, so that there is no discovery."""

    @property
    def url(self) -> str:
        """The question as a URL."""
        name = "jwks_uri" if self.is_key_set else "issuer"
        return f"http://{ISSUERS}/?{urlencode({name: self.issuer, 'timeout_ms': self.timeout_ms})}"

    @classmethod
    def of_path(cls, path: str) -> Question:
        """Reads the path of such a URL. Raises ValueError."""
        told = parse_qs(urlsplit(path).query)
        source = "jwks_uri" if "jwks_uri" in told else "issuer"
        if not all(len(told.get(name, ())) == 1 for name in (source, "timeout_ms")):
            raise ValueError(f"{path!r:.200} does not ask for the keys of an issuer")
        return cls(told[source][0], int(told["timeout_ms"][0]), source == "jwks_uri")


def write_told(problems: Mapping[str, str]) -> str:
    """Returns the agent's result. `problems` says for each issuer why its keys are not known; the
    text is empty if they are. These come last, since a long result loses its end."""
    ordered = sorted(problems.items(), key=lambda it: (not it[1], it[0]))
    return "\n".join(f"{issuer}: {problem or KNOWN}" for issuer, problem in ordered)


def read_told(text: str) -> dict[str, str]:
    """Reads what `write_told` has written."""
    lines = (line.partition(": ") for line in text.splitlines())
    return {issuer: "" if problem == KNOWN else problem for issuer, _, problem in lines}
