"""Decides which peer URLs would bypass authentication and required client certificates.

A peer has full access to the store. The start of a member, `auth enable`, membership changes and
`kvstore doctor` all apply this one rule, to listen URLs and to advertised URLs alike.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

PEER_REMEDY: Final = (
    "use only https peer URLs, with --peer-cert-file, --peer-key-file and --peer-trusted-ca-file "
    "(`kvstore cert init` generates the files), or set --peer-allow-unauthenticated if only "
    "members can reach the peer ports"
)


@dataclass(frozen=True, slots=True)
class PeerPolicy:
    """How a member's flags protect its peer connections."""

    verifies_peers: bool = False
    """Whether TLS connections require a certificate from the peer CA."""
    allows_unauthenticated: bool = False
    """Whether the operator protects the peer ports by other means, such as a firewall."""

    def unprotected(self, urls: Iterable[str]) -> list[str]:
        """Returns the URLs at which another host could act as a member without a certificate."""
        return [url for url in urls if not (self.allows_unauthenticated or self._protects(url))]

    def _protects(self, url: str) -> bool:
        return is_local_url(url) or (self.verifies_peers and url.startswith("https:"))


def describe_unprotected(urls: Iterable[str]) -> str:
    """Returns the problem with unprotected URLs and its remedy."""
    return f"the peer port {', '.join(urls)} gives full access without a certificate; {PEER_REMEDY}"


def is_local_url(url: str) -> bool:
    """Returns whether only processes on the same host can connect to a URL or a `host:port`."""
    try:
        parts = urlsplit(url if "://" in url else f"//{url}")
        if parts.scheme in ("unix", "unixs") or parts.hostname == "localhost":
            return True
        return ipaddress.ip_address(parts.hostname or "").is_loopback
    except ValueError:
        return False
