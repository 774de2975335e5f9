"""Adds the mesh's RPCs to the API of an in-process member."""

from kvstore.extensions.mesh.component import (
    ProxyServices,
    add_admin_services,
    add_identity_service,
)
from kvstore.extensions.mesh.services.identity import IdentityConfig


def add(api, node, registry, identity_config):
    identities = identity_config or IdentityConfig()
    add_identity_service(api.context, identities)
    if registry is not None:
        api.parts.add(add_admin_services(api.context, identities.domain))


def proxy_services(api) -> ProxyServices:
    """Returns the xDS and quota services of an API. A test that needs one registers it."""
    return api.parts.get(ProxyServices)
