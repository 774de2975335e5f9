"""Builds the gRPC xDS bootstrap file that `GRPC_XDS_BOOTSTRAP` points to. Performs no I/O.

The format is defined by gRPC and is the same for all languages.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple
from zlib import crc32

from kvstore.extensions.mesh.envoy.names import INBOUND
from kvstore.extensions.mesh.envoy.node_metadata import client_of_node

PROVIDER: Final = "default"
"""The certificate provider instance that xDS resources refer to."""
_REFRESH_S: Final = 60
"""The interval at which gRPC reloads its certificate files."""


class CertificatePaths(NamedTuple):
    """Certificate files on the application's host. An empty path means none."""

    ca: str = ""
    cert: str = ""
    key: str = ""

    def config(self) -> dict[str, str]:
        """Returns the settings for gRPC's file watcher."""
        names = ("ca_certificate_file", "certificate_file", "private_key_file")
        found = {name: path for name, path in zip(names, self, strict=True) if path}
        return {**found, "refresh_interval": f"{_REFRESH_S}s"} if found else {}


_NO_FILES: Final = CertificatePaths()


class XdsServer(NamedTuple):
    """A member's client address."""

    address: str
    """Includes the port."""
    secure: bool = False


def bootstrap(
    members: Sequence[XdsServer],
    node: str,
    *,
    node_metadata: Mapping[str, Any] | None = None,
    region: str = "",
    zone: str = "",
    server: str = "",
    lists_addresses: bool = False,
    tls: CertificatePaths = _NO_FILES,
    identity: CertificatePaths | None = None,
) -> dict[str, Any]:
    """Returns the contents of the bootstrap file. Raises `ValidationError` for a node that members
    would reject.

    `node` and `node_metadata` are the node ID and metadata (see `mesh.envoy.node_metadata`).
    `server` is an address that reaches any member. Without it, `lists_addresses` makes one from
    the members' addresses. `tls` secures connections to members, and `identity` is
    the application's mesh identity.
    """
    metadata = {"kvstore": dict(node_metadata or {})}
    client_of_node(node, metadata, region=region, zone=zone)
    # Spread applications across the members.
    first = crc32(node.encode()) % len(members)
    servers = [*members[first:], *members[:first]]
    if server := server or (_address_list(servers) if lists_addresses else ""):
        servers.insert(0, XdsServer(server, members[0].secure))
    found: dict[str, Any] = {
        "xds_servers": [_server(each, tls) for each in servers],
        # gRPC for Node.js requires a locality, even an empty one.
        "node": {
            "id": node,
            "metadata": metadata,
            "locality": {"region": region, "zone": zone},
        },
        "server_listener_resource_name_template": f"{INBOUND}|%s",
    }
    if identity:
        watcher = {"plugin_name": "file_watcher", "config": identity.config()}
        found["certificate_providers"] = {PROVIDER: watcher}
    return found


def _address_list(members: Sequence[XdsServer]) -> str:
    """Returns a target with which gRPC fails over between members, or an empty string if there is
    none. It cannot contain host names, and no certificate is valid for it."""
    if len(members) < 2 or any(each.secure for each in members):
        return ""
    addresses = [re.sub("^localhost:", "127.0.0.1:", each.address) for each in members]
    for scheme, pattern in (("ipv4", r"[\d.]+:\d+"), ("ipv6", r"\[.+\]:\d+")):
        if all(re.fullmatch(pattern, each) for each in addresses):
            return f"{scheme}:{','.join(addresses)}"
    return ""


def _server(member: XdsServer, tls: CertificatePaths) -> dict[str, Any]:
    credentials: dict[str, Any] = {"type": "insecure"}
    if member.secure:
        credentials = {"type": "tls"}
        if config := tls.config():
            credentials["config"] = config
    return {
        "server_uri": member.address,
        "channel_creds": [credentials],
        "server_features": ["xds_v3"],
    }
