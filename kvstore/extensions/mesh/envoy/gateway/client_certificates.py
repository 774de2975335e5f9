"""Selects the client certificate that a gateway's route presents to its backends.

One Envoy may serve several Gateways that share a backend, and a cluster has one certificate. The
routes of a Gateway with a client certificate (`spec.tls.backend`) therefore use clusters of their
own, whose names end with the credential:
`outbound|443||payment.shop.svc.cluster.local|as=shop/client`.

A DestinationRule's certificate takes precedence, and is in the ordinary cluster. A route that may
not use it gets a cluster with an empty credential, which has no endpoints.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from envoy.config.listener.v3.listener_components_pb2 import Filter
from envoy.config.route.v3.route_components_pb2 import Route, RouteAction
from envoy.extensions.filters.network.tcp_proxy.v3.tcp_proxy_pb2 import TcpProxy

from kvstore.extensions.mesh.credentials import Credential, CredentialUse
from kvstore.extensions.mesh.envoy.gateway.certificate_users import certificate_users
from kvstore.extensions.mesh.envoy.gateway.host_routes import RouteEntry
from kvstore.extensions.mesh.envoy.messages import packed
from kvstore.extensions.mesh.envoy.names import ClusterName
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.resources.routing import Destination, VirtualService
from kvstore.model.names import ValidationError

_MARK: Final = "|as="
_WITHHELD: Final = Credential(CredentialUse.CLIENT_CERTIFICATE, "")


def split_cluster_name(name: str) -> tuple[str, Credential | None]:
    """Returns the name of the ordinary cluster, and the client certificate if there is one."""
    cluster, mark, credential = name.partition(_MARK)
    namespace, _, secret = credential.rpartition("/")
    use = CredentialUse.CLIENT_CERTIFICATE
    return cluster, Credential(use, namespace, secret) if mark else None


class ClientCertificates:
    """Points routes at the clusters that have the client certificate that they may use."""

    def __init__(self, context: TranslationContext) -> None:
        self._context = context
        self.clusters: dict[str, None] = {}
        """The clusters that the changed routes use."""

    def add_to_route(self, entry: RouteEntry, route: Route) -> None:
        """Changes a route that was built from this entry."""
        if route.HasField("route"):
            credential = self._of(entry.resource)
            self._rename_targets(route.route, entry.authors, credential)
            for mirror in route.route.request_mirror_policies:
                mirror.cluster = self._renamed(mirror.cluster, entry.authors, credential)

    def add_to_proxy(
        self, resource: MeshResource[VirtualService], proxy: Filter, *, is_passthrough: bool = False
    ) -> None:
        """Changes a TCP proxy that was built from this resource. TLS that passes through does not
        get the Gateway's certificate."""
        config = TcpProxy()
        if proxy.typed_config.Unpack(config):
            credential = None if is_passthrough else self._of(resource)
            self._rename_targets(config, (resource.name.namespace,), credential)
            proxy.typed_config.CopyFrom(packed(config))

    def _of(self, resource: MeshResource[VirtualService]) -> Credential | None:
        by_listener = self._context.push.policies.client_certificates
        return by_listener.get(resource.spec.gateways[0]) if resource.parts else None

    def _rename_targets(
        self, action: RouteAction | TcpProxy, authors: Sequence[str], credential: Credential | None
    ) -> None:
        if action.cluster:
            action.cluster = self._renamed(action.cluster, authors, credential)
        for target in action.weighted_clusters.clusters:
            target.name = self._renamed(target.name, authors, credential)

    def _renamed(self, cluster: str, authors: Sequence[str], credential: Credential | None) -> str:
        try:
            host, port, subset = ClusterName.of(cluster)
            destination = Destination(self._context.host(host), subset, port)
        except ValidationError:
            return cluster  # no backend has this name
        users = certificate_users(self._context, destination)
        if users is not None:
            credential = None if users.issuperset(authors) else _WITHHELD
        if credential is None:
            return cluster
        name = f"{cluster}{_MARK}{credential}"
        self.clusters[name] = None
        return name
