"""Finds the listener that receives a specific request at each instance, and evaluates its
policies."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace
from typing import Final

from kvstore.extensions.mesh.envoy.backends import Backend, is_address
from kvstore.extensions.mesh.envoy.gateway.host_routes import merged_routes
from kvstore.extensions.mesh.envoy.gateway.ports import BoundServer, GatewayPort, gateway_ports_of
from kvstore.extensions.mesh.envoy.node_metadata import (
    Address,
    GatewaySettings,
    ListenAddress,
    XdsClient,
)
from kvstore.extensions.mesh.envoy.push_context import TranslationContext, is_in_mesh
from kvstore.extensions.mesh.explain.access import ConnectionAnalysis
from kvstore.extensions.mesh.explain.request import Request
from kvstore.extensions.mesh.explain.rules import Attributes
from kvstore.extensions.mesh.explain.verdicts import Enforcer, Outcome, Verdict, decide, grouped
from kvstore.extensions.mesh.gateway_hostnames import OPEN_LABEL
from kvstore.extensions.mesh.names import covers
from kvstore.extensions.mesh.policy.plaintext_callers import workload_policies_of
from kvstore.extensions.mesh.policy.precedence import (
    authorization_policies_of,
    jwt_rules_of,
    mutual_tls_of,
)
from kvstore.extensions.mesh.policy.trusted_gateways import trusted_gateways
from kvstore.extensions.mesh.policy.workloads import labels_of
from kvstore.extensions.mesh.resources.access import MutualTls
from kvstore.extensions.mesh.resources.common_types import GATEWAY_SERVICE
from kvstore.extensions.mesh.resources.gateway import ServerTlsMode
from kvstore.model.instances import Instance

_NEEDS_CERTIFICATE: Final = (ServerTlsMode.MUTUAL, ServerTlsMode.ISTIO_MUTUAL)
_READS_CERTIFICATE: Final = (*_NEEDS_CERTIFICATE, ServerTlsMode.OPTIONAL_MUTUAL)


class RequestCheck:
    """Evaluation of one request at the instances of one service."""

    def __init__(
        self,
        context: TranslationContext,
        backend: Backend,
        analysis: ConnectionAnalysis,
        request: Request,
    ) -> None:
        self._push = context.push
        self._policies = context.push.policies
        self._backend = backend
        self._analysis = analysis
        self._request = request

    def verdicts(self, port: int, sidecars: Container[str]) -> tuple[Verdict, ...]:
        """Returns at least one verdict. `port` is the one that the user named, or 0; `sidecars`
        are the instances whose proxies are connected."""
        found = grouped(
            (each.id, self._verdict(each, port, sidecars)) for each in self._backend.instances
        )
        return found or (Verdict(Outcome.UNKNOWN, "the host has no registered instance"),)

    def _verdict(self, instance: Instance, port: int, sidecars: Container[str]) -> Verdict:
        if instance.service == GATEWAY_SERVICE and "istio" in instance.metadata:
            return self._at_gateway(instance, port or instance.port)
        if is_in_mesh(instance) or str(instance.name) in sidecars:
            return self._at_sidecar(instance)
        return Verdict(Outcome.ALLOWED, "the instance has no sidecar, so no policy is enforced")

    def _enforcer(self, instance: Instance, connection: Attributes) -> Enforcer:
        scope = self._policies, instance.namespace, labels_of(instance)
        address = instance.address if is_address(instance.address) else None
        return Enforcer(
            replace(connection, destination_ip=address),
            authorization_policies_of(*scope),
            jwt_rules_of(*scope, connection.ports),
            self._policies.settings,
            self._backend.host,
        )

    def _at_sidecar(self, instance: Instance) -> Verdict:
        request, port = self._request, self._backend.port.application_port(instance)
        principal, sni = request.principal, request.sni or None
        if principal is None:
            principal, problem = self._analysis.client_principal(instance.id)
        else:
            sni, problem = request.sni, self._handshake_problem(instance, port, principal)
        if problem:
            return Verdict(Outcome.CLOSED, problem)
        connection = Attributes(
            frozenset((self._backend.port.number, port)),
            self._backend.port.protocol.is_http,
            principal,
            sni="" if principal == "" else sni,
        )
        policies = workload_policies_of(
            self._policies, instance.namespace, labels_of(instance), port
        )
        enforcer = self._enforcer(instance, connection)._replace(
            policies=policies, gateways=trusted_gateways(instance.namespace, policies)
        )
        return decide(enforcer, request)

    def _handshake_problem(self, instance: Instance, port: int, principal: str) -> str:
        mode = mutual_tls_of(self._policies, instance.namespace, labels_of(instance), port)
        if not principal:
            return "PeerAuthentication requires mutual TLS" if mode is MutualTls.STRICT else ""
        if mode is MutualTls.DISABLE:
            return "PeerAuthentication disables mutual TLS"
        if not is_in_mesh(instance):
            return "the instance has no identity, so it does not accept mutual TLS"
        domain = principal.partition("/")[0]
        return "" if domain in self._policies.domains else f"{domain} is not a trusted domain"

    def _at_gateway(self, instance: Instance, port: int) -> Verdict:
        request = replace(self._request, host=self._request.host.removesuffix("."))
        proxy = _gateway_client(instance)
        listeners = gateway_ports_of(self._policies, proxy).values() if instance.ports else ()
        matching = (each for each in listeners if port in (each.port, each.well_known))
        listener = next((each for each in matching if not each.is_udp), None)
        if listener is None:
            return Verdict(Outcome.CLOSED, f"the gateway does not listen on TCP port {port}")
        host = request.host.partition(":")[0].lower()
        served = _server_for(listener, request.sni or host)
        tls = served.server.tls if served and served.decrypts else None
        principal = request.principal if tls and tls.mode in _READS_CERTIFICATE else ""
        if principal == "" and tls and tls.mode in _NEEDS_CERTIFICATE:
            return Verdict(Outcome.CLOSED, "the Gateway requires a client certificate")
        is_encrypted = bool(listener.own and listener.own.is_secure) or any(
            each.server.protocol.is_encrypted for each in listener.servers
        )
        connection = Attributes(
            frozenset((listener.well_known or listener.called, listener.port)),
            served.is_http if served else True,
            principal,
            sni=(request.sni or None) if is_encrypted else "",
        )
        servers = listener.tables.get(listener.table_of(served) if served else listener.name, ())
        routes = merged_routes(TranslationContext(self._push, proxy), servers)
        domains = (each for each in routes if covers(each, host))
        domain = max(domains, key=lambda each: len(each.lstrip("*")), default="")
        enforcer = self._enforcer(instance, connection)._replace(
            trusted_hops=self._policies.settings.num_trusted_proxies,
            is_gateway=True,
            routes=routes.get(domain, ()) if connection.is_http else (),
            domain=domain,
            is_open=OPEN_LABEL in instance.metadata.items(),
        )
        return decide(enforcer, request)


def _gateway_client(instance: Instance) -> XdsClient:
    """Describes a gateway, which registers its `--listen` ports as `http` and `https`."""
    listen = tuple(
        ListenAddress(Address(instance.address, number), name if name.startswith("https") else "")
        for name, number in instance.ports.items()
    )
    labels = tuple(labels_of(instance).items())
    return XdsClient(
        instance.namespace, GATEWAY_SERVICE, labels=labels, gateway=GatewaySettings(listen, "")
    )


def _server_for(listener: GatewayPort, name: str) -> BoundServer | None:
    """Returns the server that handles connections for a host name. None stands for the gateway's
    own HTTP listener."""
    for each in listener.servers:
        if each.server.protocol.is_encrypted and any(
            covers(it.name, name) for it in each.server.hosts
        ):
            return each
    return None if listener.own else listener.servers[0]
