"""Decides which services have a built-in host name at a gateway."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.extensions.mesh.envoy.gateway.host_routes import services_of
from kvstore.extensions.mesh.envoy.gateway.ports import gateway_ports_of
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.model.interface import ServiceName


def published_services(context: TranslationContext) -> frozenset[ServiceName] | None:
    """Returns the services that have a built-in host name, or None if all have one.

    A service that a Gateway resource routes to has none, because the name would lead past the
    routes and authorization rules of the service's own host.
    """
    settings = context.client.gateway
    assert settings is not None
    if not settings.published:
        return settings.published
    return settings.published.difference(_destinations(context))


def _destinations(context: TranslationContext) -> Iterator[ServiceName | None]:
    """Yields the services that the routes on any of the gateway's ports lead to."""
    for port in gateway_ports_of(context.push.policies, context.client).values():
        for server in port.servers:
            for _, routes in services_of(context, server):
                for route in routes.http:
                    yield from (target.destination.host.service for target in route.route)
