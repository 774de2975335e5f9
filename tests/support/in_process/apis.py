"""The gRPC API of an in-process member, with the extensions' services."""

from kvstore.extensions.consul.component import ConsulService
from kvstore.extensions.doctor.service import DiagnosticsService
from kvstore.extensions.mesh.component import add_services
from kvstore.extensions.mesh.services.identity import IdentityConfig
from kvstore.extensions.zookeeper.import_service import ZooKeeperService
from kvstore.frontends.grpc.services import method_table


def build_api(node, registry=None, logins=None, vault=None, identity_config=None):
    api = method_table.build_api(node, registry, logins, vault)
    add_services(api, node, registry, identity_config or IdentityConfig())
    api.parts.add(DiagnosticsService(node, api.interceptors, api.table)).register(api.table)
    ConsulService(node, api.interceptors).register(api.table)
    api.parts.add(ZooKeeperService(node, api.interceptors)).register(api.table)
    return api
