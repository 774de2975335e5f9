"""Chooses the default HTTP ports: each client port + 2, unless that port is needed elsewhere.

The client ports also serve HTTP, so skipping a default port loses nothing. It is skipped if another
flag of this server uses it, or if it probably belongs to another member on the same host. Three
local members often use the ports 2379 and 2380, 2381 and 2382, and 2383 and 2384.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from urllib.parse import urlsplit

from kvstore.server.urls import ListenUrl
from kvstore.store.node.config import NodeConfig

__all__ = ("default_http_urls",)

_OFFSET = 2
_PORT_MAX = 65_535


def default_http_urls(
    client_urls: Sequence[ListenUrl],
    urls_by_flag: Mapping[str, Sequence[ListenUrl]],
    node: NodeConfig,
    notes: list[str],
) -> tuple[ListenUrl, ...]:
    """Returns the default HTTP URLs for the client URLs.

    `urls_by_flag` holds the configured listen URLs by flag. A warning is appended to `notes` for
    each skipped port.
    """
    urls: list[ListenUrl] = []
    for client in client_urls:
        if client.is_unix:
            continue
        port = client.port and client.port + _OFFSET
        reason = f"port {port} is out of range"
        if port <= _PORT_MAX:
            url = client.with_port(port)
            reason = _conflicting_flag(url, urls_by_flag) or _neighbor_ports(node, client.port).get(
                port, ""
            )
            if not reason:
                urls.append(url)
                continue
        notes.append(
            f"HTTP is served on {client.text} without an additional port: {reason} (use "
            "--listen-client-http-urls to choose one)"
        )
    return tuple(urls)


def _conflicting_flag(url: ListenUrl, urls_by_flag: Mapping[str, Sequence[ListenUrl]]) -> str:
    """Returns a message that names the flag using the port of `url`, or "" if it is unused."""
    for flag, urls in urls_by_flag.items():
        for other in urls:
            if url.conflicts_with(other):
                return f"port {url.port} is used by --{flag}"
    return ""


def _neighbor_ports(node: NodeConfig, client_port: int) -> dict[int, str]:
    """Returns the ports of other members on this host, each with an explanation.

    Only their peer ports are known. Their client ports are assumed to have the same offset from the
    peer port as this member's.
    """
    listening = {urlsplit(url).port for url in node.listen_peer_urls if _host(url)}
    own = [urlsplit(url) for url in node.advertise_peer_urls if _host(url)]
    ports: dict[int, str] = {}
    for name, urls in node.initial_cluster.items():
        for url in map(urlsplit, urls):
            for own_url in own:
                # With port translation, the advertised ports reveal nothing about this host.
                same_host = url.hostname == own_url.hostname and own_url.port in listening
                if name != node.name and same_host and url.port and own_url.port:
                    for port in (url.port, url.port - own_url.port + client_port):
                        ports[port] = f"port {port} is assumed to belong to member {name}"
    return ports


def _host(url: str) -> str | None:
    parts = urlsplit(url)
    return parts.hostname if parts.scheme in ("http", "https") else None
