"""Decides which services have a built-in host name at a gateway."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from kvstore.extensions.mesh.envoy.gateway.host_routes import services_of
from kvstore.extensions.mesh.envoy.gateway.ports import BoundServer, gateway_ports_of
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.gateway_hostnames import fixed_port_key
from kvstore.extensions.mesh.resources.routing import Destination
from kvstore.model.fields import ServiceName


def publication_filter(context: TranslationContext) -> Callable[[ServiceName], bool]:
    """Returns a function that tells whether a service has a built-in host name.

    A service that a Gateway resource routes to has none, whatever the gateway's flags say, because
    the name would lead past the routes and authorization rules of the service's own host. The port
    that `--tcp-ports` gives a service does not count, since it is built in as well.
    """
    settings = context.client.gateway
    assert settings is not None
    published = settings.published
    routed = {
        service
        for port in gateway_ports_of(context.push.policies, context.client).values()
        for server in port.servers
        for destination in _destinations(context, server)
        if (service := destination.host.service) and server.gateway.key != fixed_port_key(service)
    }
    return lambda service: service not in routed and (published is None or service in published)


def _destinations(context: TranslationContext, server: BoundServer) -> Iterator[Destination]:
    """Yields the destinations of all routes and mirrors of a server."""
    for _, routes in services_of(context, server):
        for route in routes.http:
            yield from route.destinations
        for stream in (*routes.tls, *routes.tcp):
            yield from (target.destination for target in stream.route)
