"""Presents a Gateway's client certificate (`spec.tls.backend`) to its backends.

One Envoy may serve several Gateways that share a backend, and a cluster has one certificate. The
routes of a Gateway with a client certificate therefore use clusters of their own, whose names end
with the credential: `outbound|443||payment.shop.svc.cluster.local|as=shop/client`.
"""

from __future__ import annotations

from typing import Final

from envoy.config.listener.v3.listener_components_pb2 import Filter
from envoy.config.route.v3.route_components_pb2 import Route, RouteAction
from envoy.extensions.filters.network.tcp_proxy.v3.tcp_proxy_pb2 import TcpProxy

from kvstore.extensions.mesh.credentials import Credential, CredentialUse
from kvstore.extensions.mesh.envoy.messages import packed
from kvstore.extensions.mesh.envoy.names import OUTBOUND
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.resources.routing import VirtualService

_MARK: Final = "|as="


def split_cluster_name(name: str) -> tuple[str, Credential | None]:
    """Returns the name of the ordinary cluster, and the client certificate if there is one."""
    cluster, mark, credential = name.partition(_MARK)
    namespace, _, secret = credential.rpartition("/")
    use = CredentialUse.CLIENT_CERTIFICATE
    return cluster, Credential(use, namespace, secret) if mark else None


class ClientCertificates:
    """Points routes at the clusters that have their Gateway's client certificate."""

    def __init__(self, policies: Policies) -> None:
        self._by_listener = policies.client_certificates
        self.clusters: dict[str, None] = {}
        """The clusters that the changed routes use."""

    def add_to_route(self, resource: MeshResource[VirtualService], route: Route) -> None:
        """Changes a route that was built from this resource."""
        if (credential := self._of(resource)) and route.HasField("route"):
            self._rename_targets(route.route, credential)
            for mirror in route.route.request_mirror_policies:
                mirror.cluster = self._renamed(mirror.cluster, credential)

    def add_to_proxy(self, resource: MeshResource[VirtualService], proxy: Filter) -> None:
        """Changes a TCP proxy that was built from this resource."""
        config = TcpProxy()
        if (credential := self._of(resource)) and proxy.typed_config.Unpack(config):
            self._rename_targets(config, credential)
            proxy.typed_config.CopyFrom(packed(config))

    def _of(self, resource: MeshResource[VirtualService]) -> Credential | None:
        return self._by_listener.get(resource.spec.gateways[0]) if resource.parts else None

    def _rename_targets(self, action: RouteAction | TcpProxy, credential: Credential) -> None:
        if action.cluster:
            action.cluster = self._renamed(action.cluster, credential)
        for target in action.weighted_clusters.clusters:
            target.name = self._renamed(target.name, credential)

    def _renamed(self, cluster: str, credential: Credential) -> str:
        if not cluster.startswith(f"{OUTBOUND}|"):
            return cluster
        name = f"{cluster}{_MARK}{credential}"
        self.clusters[name] = None
        return name
