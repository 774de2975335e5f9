"""Finds the listeners of the Gateway API that one gateway process does not serve, and why."""

from __future__ import annotations

from collections.abc import Container, Mapping

from kvstore.extensions.mesh.envoy.gateway.ports import BoundServer, GatewayPort, gateway_ports_of
from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import authorization_policies_of


def unserved_listeners(
    policies: Policies, client: XdsClient, rejected: Mapping[str, str], active: Container[str]
) -> dict[str, str]:
    """Returns an error message by the name of each translated listener that is not served.

    `rejected` has Envoy's errors by the name of an xDS listener or route table, and `active` the
    names of the xDS listeners that it has accepted.
    """
    errors: dict[str, str] = {}
    for port in gateway_ports_of(policies, client).values():
        is_denied = (
            port.is_udp
            and port.name not in active
            and authorization_policies_of(policies, client.namespace, dict(client.labels))
        )
        for at, each in enumerate(port.servers):
            error = rejected.get(port.name) or rejected.get(port.table_of(each))
            if is_denied:
                error = "an AuthorizationPolicy applies, which cannot be enforced on UDP"
            elif _is_shadowed(each, port, port.servers[:at]):
                error = "it is in use; serve this Gateway from its own process (--gateway)"
            if error and each.gateway.parts:
                errors[str(each.gateway.name)] = error
    return errors


def _is_shadowed(server: BoundServer, port: GatewayPort, older: list[BoundServer]) -> bool:
    """Whether `--listen` or an older Gateway gets the connections that a server asks for."""
    if server.server.protocol.is_encrypted:
        hosts = {
            host.name
            for each in older
            if each.decrypts and each.is_http
            for host in each.server.hosts
        }
        return server.is_http and all(host.name in hosts for host in server.server.hosts)
    if port.own:
        return not server.is_http
    first = next((each for each in older if not each.server.protocol.is_encrypted), None)
    return first is not None and not (first.is_http and server.is_http)
