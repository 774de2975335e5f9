"""The naming scheme of xDS resources.

HOST is a full name, such as `payment.shop.svc.cluster.local`.

    outbound|8080||HOST             a cluster and its endpoints
    outbound|8080|v1|HOST           the same for the subset `v1`
    grpc|8080||HOST                 the same, always using HTTP/2
    udp|8080||HOST                  the same, for a gateway's UDP routes
    payment, payment.shop:8080      the same, named by authority
    inbound|8080||                  the cluster for the local application
    passthrough                     the cluster for hosts outside the mesh
    outbound|8080|HOST              an outbound listener and its routes
    inbound|8080                    an inbound listener
    proxy                           the `http_proxy` listener and its routes
    redirected                      the listener for intercepted connections
    original                        the original destination cluster
    call|240.240.0.1:8080|payment   a cluster by which a sidecar announces an upstream
    edge|8080                       a gateway listener and its routes
    edge|8443|shop/web|https        the routes of a gateway server that terminates TLS

Proxyless gRPC clients request listeners by target, as in `xds:///payment.shop:8080`. Servers
request `inbound|10.0.0.5:8080`. `mesh.proxyless.dns_clusters` defines the names of per-instance
clusters.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from kvstore.extensions.mesh.names import Host
from kvstore.model.names import ValidationError

OUTBOUND: Final = "outbound"
INBOUND: Final = "inbound"
GRPC: Final = "grpc|"
UDP: Final = "udp|"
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
"""The gateway filter that checks API keys with a member and stores the result in dynamic
metadata."""
DEFAULT_PORT: Final = 80
"""The port that is assumed if a caller specifies none."""
PORT_MAX: Final = 65_535
_PORT: Final = re.compile(r"[0-9]{1,5}")


class ClusterName(NamedTuple):
    """The parsed name of an outbound cluster."""

    host: str
    """The fully qualified host name."""
    port: int
    """The service port."""
    subset: str = ""

    def __str__(self) -> str:
        return f"{OUTBOUND}|{self.port}|{self.subset}|{self.host}"

    @classmethod
    def of(cls, text: str) -> ClusterName:
        """Parses the string form. Raises `ValidationError`."""
        direction, *parts = text.split("|")
        if direction != OUTBOUND or len(parts) != 3:
            raise ValidationError(
                f"invalid cluster name {text!r:.300}; expected outbound|PORT|SUBSET|HOST"
            )
        port, subset, host = parts
        return cls(host, _port(port, text), subset)


def by_grpc(cluster: str) -> str:
    """Returns the name of the HTTP/2-only variant of a cluster."""
    return GRPC + cluster.removeprefix(f"{OUTBOUND}|")


def by_udp(cluster: str) -> str:
    """Returns the name of the variant of a cluster, and of its endpoints, for datagrams."""
    return UDP + cluster.removeprefix(f"{OUTBOUND}|")


class ListenerName(NamedTuple):
    """The parsed name of a sidecar's outbound listener."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{OUTBOUND}|{self.port}|{self.host}"

    @classmethod
    def of(cls, text: str) -> ListenerName:
        """Parses the string form. Raises `ValidationError`."""
        direction, *parts = text.split("|")
        if direction != OUTBOUND or len(parts) != 2:
            raise ValidationError(
                f"invalid listener name {text!r:.300}; expected outbound|PORT|HOST"
            )
        port, host = parts
        return cls(host, _port(port, text))


def listener_name(host: Host, port: int) -> str:
    """Returns the name of the listener for a host."""
    return str(ListenerName(host.name, port))


def inbound_name(port: int) -> str:
    """Returns the name of an inbound listener. Its cluster has the same name followed by `||`."""
    return f"{INBOUND}|{port}"


def stat_name(cluster: ClusterName) -> str:
    """Returns a cluster's name in Envoy's statistics, such as `payment/shop|8080|v1`."""
    parts = (flat(cluster.host), str(cluster.port), cluster.subset)
    return "|".join(part for part in parts if part)


def flat(name: str) -> str:
    """Replaces the dots in a name, because they separate the parts of Envoy's stat names."""
    return name.partition(".svc.")[0].replace(".", "/")


def split_authority(text: str) -> tuple[str, int]:
    """Splits an authority such as `payment:8080` into host and port. The port defaults to 80.
    Raises `ValidationError` for an invalid port."""
    host, colon, port = text.rpartition(":")
    if not colon or "]" in port or (":" in host and not host.endswith("]")):
        return text.strip("[]"), DEFAULT_PORT
    return host.strip("[]"), _port(port, text)


def port_number(text: str) -> int:
    """Parses a port number, or returns 0 if it is invalid."""
    found = int(text) if _PORT.fullmatch(text) else 0
    return found if found <= PORT_MAX else 0


def _port(text: str, name: str) -> int:
    found = port_number(text)
    if not found:
        raise ValidationError(f"invalid port in {name!r:.300}; must be between 1 and {PORT_MAX}")
    return found
