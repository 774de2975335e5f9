"""The names of the mesh's resources.

| name | what it is |
|---|---|
| `outbound|8080||payment.shop.svc.cluster.local` | a cluster, and its endpoints |
| `outbound|8080|v1|payment.shop.svc.cluster.local` | the same for the subset `v1` |
| `grpc|8080||payment.shop.svc.cluster.local` | the same where HTTP/2 is always spoken |
| `payment`, `payment:80`, `payment.shop:8080` | the same, as callers write it |
| `inbound|8080||` | a cluster: the program behind a sidecar |
| `passthrough` | a cluster: hosts that are not part of the mesh |
| `outbound|8080|payment.shop.svc.cluster.local` | a listener of a sidecar, and its route table |
| `inbound|8080` | a listener of a sidecar, in front of the program |
| `proxy` | the listener of a sidecar for `http_proxy`, and its route table |
| `redirected` | the listener of a sidecar for all connections of its program |
| `original` | a cluster: where such a connection was going |
| `call|240.240.0.1:8080|payment` | a cluster by which a sidecar says what its program calls |
| `edge|8080` | a listener of a gateway, and its route table |
| `edge|8443|shop/web|https` | a gateway's route table for a server that has a certificate |

gRPC programs ask for listeners by the names that callers write, `xds:///payment.shop:8080`. If they
are called themselves, they also ask for `inbound|10.0.0.5:8080`. `mesh.grpc.named` has the names of
their clusters for single instances.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from kvstore.mesh.names import Host
from kvstore.model.names import Invalid

__all__ = (
    "CALL",
    "DEFAULT_PORT",
    "EDGE",
    "GRPC",
    "INBOUND",
    "INTERNAL_CLUSTERS",
    "KEY_FILTER",
    "ORIGINAL",
    "OUTBOUND",
    "PASSTHROUGH",
    "PROXY",
    "REDIRECTED",
    "ClusterName",
    "ListenerName",
    "by_grpc",
    "flat",
    "inbound_name",
    "listener_name",
    "port_number",
    "stat_name",
    "split_authority",
)

OUTBOUND: Final = "outbound"
INBOUND: Final = "inbound"
GRPC: Final = "grpc|"
PROXY: Final = "proxy"
EDGE: Final = "edge"
PASSTHROUGH: Final = "passthrough"
REDIRECTED: Final = "redirected"
ORIGINAL: Final = "original"
CALL: Final = "call|"
INTERNAL_CLUSTERS: Final = (
    *("credentials", "discovery", "issuers", "tracing"),  # static, in an agent's bootstrap
    *(ORIGINAL, PASSTHROUGH),
    *("nobody", "nowhere"),  # must not exist: listeners send rejected connections there
)
"""Cluster names that are also valid host names. A request for such a host must not select the
cluster, so the service's cluster is named with its port: `discovery:80`. Put a `|` into the name of
any new internal cluster, because agents must also be safe with members that lack it in this list.
"""
KEY_FILTER: Final = "envoy.filters.http.ext_authz"
"""This filter of a gateway asks a member whose key it is, and notes the answer beside the request.
"""
DEFAULT_PORT: Final = 80
"""The port that callers mean who name none."""
_PORT_MAX: Final = 65_535
_PORT: Final = re.compile(r"[0-9]{1,5}")


class ClusterName(NamedTuple):
    """The instances of a host, as callers see them."""

    host: str
    """The full name of the host."""
    port: int
    """The port of the service, as callers use it."""
    subset: str = ""

    def __str__(self) -> str:
        return f"{OUTBOUND}|{self.port}|{self.subset}|{self.host}"

    @classmethod
    def of(cls, text: str) -> ClusterName:
        """Reads what `str` has written. Raises Invalid."""
        direction, *parts = text.split("|")
        if direction != OUTBOUND or len(parts) != 3:
            raise Invalid(f"{text!r:.300} is not the name of a cluster: outbound|PORT|SUBSET|HOST")
        port, subset, host = parts
        return cls(host, _port(port, text), subset)


def by_grpc(cluster: str) -> str:
    """Returns the cluster with the same instances to which HTTP/2 is always spoken."""
    return GRPC + cluster.removeprefix(f"{OUTBOUND}|")


class ListenerName(NamedTuple):
    """A listener at which a sidecar takes its program's calls to a host."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{OUTBOUND}|{self.port}|{self.host}"

    @classmethod
    def of(cls, text: str) -> ListenerName:
        """Reads what `str` has written. Raises Invalid."""
        direction, *parts = text.split("|")
        if direction != OUTBOUND or len(parts) != 2:
            raise Invalid(f"{text!r:.300} is not the name of a listener: outbound|PORT|HOST")
        port, host = parts
        return cls(host, _port(port, text))


def listener_name(host: Host, port: int) -> str:
    """Returns the name of the listener for a host."""
    return str(ListenerName(host.name, port))


def inbound_name(port: int) -> str:
    """Returns the name of the listener in front of the program. Its cluster has `||` behind this
    name."""
    return f"{INBOUND}|{port}"


def stat_name(cluster: ClusterName) -> str:
    """Returns the name of a cluster in Envoy's figures: `payment/shop|8080|v1`."""
    parts = (flat(cluster.host), str(cluster.port), cluster.subset)
    return "|".join(part for part in parts if part)


def flat(name: str) -> str:
    """Replaces the dots in a name, because a dot ends a name in Envoy's figures."""
    return name.partition(".svc.")[0].replace(".", "/")


def split_authority(text: str) -> tuple[str, int]:
    """Returns host and port of `payment:8080`. The port is 80 if the text has none, or one that is
    no number."""
    host, colon, port = text.rpartition(":")
    if not colon or "]" in port or (":" in host and not host.endswith("]")):
        return text.strip("[]"), DEFAULT_PORT
    return host.strip("[]"), _port(port, text)


def port_number(text: str) -> int:
    """Reads a port; returns 0 if the text is none."""
    found = int(text) if _PORT.fullmatch(text) else 0
    return found if found <= _PORT_MAX else 0


def _port(text: str, whole: str) -> int:
    found = port_number(text)
    if not found:
        raise Invalid(f"{whole!r:.300} has no port from 1 to {_PORT_MAX}")
    return found
