"""Adds the mesh's RPCs to the API of an in-process member."""

from kvstore.extensions.mesh.component import add_services
from kvstore.extensions.mesh.services.identity import IdentityConfig


def add(api, node, registry, identity_config):
    add_services(api, node, registry, identity_config or IdentityConfig())
