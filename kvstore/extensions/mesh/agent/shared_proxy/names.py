"""Prefixes xDS resource names to keep the workloads of a shared Envoy apart. Performs no I/O.

A resource such as the cluster for `payment` differs per workload, in identity and in policies.
Envoy therefore knows it as `order-8080@outbound|8080||payment…`, while members know it without the
prefix `order-8080@`. Inbound resources need no prefix, because their names contain a port that is
unique on the host.

For a request through `http_proxy`, Envoy fetches a cluster named after the request's host on
demand. The prefix then comes from an internal header that Envoy adds and later removes.
"""

from __future__ import annotations

from typing import Any, Final

from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from envoy.extensions.http.early_header_mutation.header_mutation.v3.header_mutation_pb2 import (
    HeaderMutation,
)
from google.protobuf import symbol_database
from google.protobuf.any_pb2 import Any as Packed

# Importing `translation` registers every protobuf type that members send, which decoding requires.
from kvstore.extensions.mesh.envoy import translation  # noqa: F401
from kvstore.extensions.mesh.envoy.names import INBOUND, PROXY

SEPARATOR: Final = "@"
"""Separator between a workload's prefix and the resource name."""
_HOST: Final = ":authority"
_CLUSTER_HEADER: Final = "x-kvstore-called"
"""Internal header with the cluster name for a request through `http_proxy`."""
_CONFIG: Final = "envoy.config."
_FILTERS: Final = "envoy.extensions.filters.network."
_NAMES: Final = {
    f"{_CONFIG}cluster.v3.Cluster": ("name", "alt_stat_name"),
    f"{_CONFIG}cluster.v3.Cluster.EdsClusterConfig": ("service_name",),
    f"{_CONFIG}core.v3.GrpcService.EnvoyGrpc": ("cluster_name",),
    f"{_CONFIG}core.v3.HttpUri": ("cluster",),
    f"{_CONFIG}endpoint.v3.ClusterLoadAssignment": ("cluster_name",),
    f"{_CONFIG}listener.v3.Listener": ("name",),
    f"{_CONFIG}route.v3.RouteAction": ("cluster",),
    f"{_CONFIG}route.v3.RouteAction.RequestMirrorPolicy": ("cluster",),
    f"{_CONFIG}route.v3.RouteConfiguration": ("name",),
    f"{_CONFIG}route.v3.WeightedCluster.ClusterWeight": ("name",),
    f"{_FILTERS}http_connection_manager.v3.Rds": ("route_config_name",),
    f"{_FILTERS}tcp_proxy.v3.TcpProxy": ("cluster",),
    f"{_FILTERS}tcp_proxy.v3.TcpProxy.WeightedCluster.ClusterWeight": ("name",),
}
"""Fields that contain resource names, by message type."""
_OPAQUE: Final = frozenset(
    (
        "google.protobuf.Struct",
        f"{_CONFIG}core.v3.Address",
        f"{_CONFIG}core.v3.Metadata",
        f"{_CONFIG}endpoint.v3.LocalityLbEndpoints",
    )
)
"""Message types that contain no resource names. Skipping them matters because a service may have
thousands."""


def prefixed(name: str, prefix: str) -> str:
    """Returns Envoy's name for a workload's resource."""
    is_own = name.startswith((f"{INBOUND}|", f"{prefix}{SEPARATOR}"))
    return name if is_own or not name else f"{prefix}{SEPARATOR}{name}"


def split_prefix(name: str) -> tuple[str, str]:
    """Splits Envoy's name into the workload prefix (empty for inbound resources) and the members'
    name."""
    prefix, separator, rest = name.partition(SEPARATOR)
    return (prefix, rest) if separator else ("", name)


def rename(packed: Packed, prefix: str) -> bool:
    """Prefixes all resource names in a message. Returns whether there were any."""
    kind = _class_of(packed.type_url)
    if kind is None:
        return False
    message = kind.FromString(packed.value)
    if not _rename(message, prefix):
        return False
    packed.value = message.SerializeToString(deterministic=True)
    return True


def _class_of(type_url: str) -> Any:
    """Returns a type's message class, or None for an unknown type, which contains no names."""
    try:
        return symbol_database.Default().GetSymbol(type_url.rpartition("/")[2])
    except KeyError:
        return None


def _rename(message: Any, prefix: str) -> bool:
    kind = message.DESCRIPTOR.full_name
    if kind in _OPAQUE:
        return False
    if isinstance(message, Packed):
        return rename(message, prefix)
    changed = False
    for name in _NAMES.get(kind, ()):
        if before := getattr(message, name):
            setattr(message, name, prefixed(before, prefix))
            changed = True
    if isinstance(message, http.HttpConnectionManager) and message.rds.route_config_name == PROXY:
        _add_cluster_header(message, prefix)
    elif kind == f"{_CONFIG}route.v3.RouteAction" and message.cluster_header == _HOST:
        message.cluster_header = _CLUSTER_HEADER
        changed = True
    elif kind == f"{_CONFIG}route.v3.RouteConfiguration" and message.name == prefixed(
        PROXY, prefix
    ):
        message.request_headers_to_remove.append(_CLUSTER_HEADER)
    for field, value in message.ListFields():
        if field.message_type is None:
            continue
        if field.message_type.GetOptions().map_entry:
            if field.message_type.fields_by_name["value"].message_type is None:
                continue
            parts = value.values()
        else:
            parts = value if field.is_repeated else (value,)
        for part in parts:
            changed |= _rename(part, prefix)
    return changed


def _add_cluster_header(manager: http.HttpConnectionManager, prefix: str) -> None:
    """Adds a header with the request's cluster name, overwriting any value from the client."""
    header = {"key": _CLUSTER_HEADER, "value": f"{prefix}{SEPARATOR}%REQ({_HOST})%"}
    change = {"append": {"header": header, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}}
    extension = manager.early_header_mutation_extensions.add(name="called")
    extension.typed_config.Pack(HeaderMutation(mutations=[change]))
