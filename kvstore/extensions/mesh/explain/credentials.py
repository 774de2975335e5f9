"""Reports credentials that gateways need for a host but cannot use."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvstore.extensions.mesh.credential_references import backend_references, listener_references
from kvstore.extensions.mesh.envoy.push_context import GATEWAY, PushContext
from kvstore.extensions.mesh.explain.findings import ExplainFinding
from kvstore.extensions.mesh.gateway import Gateway, Server
from kvstore.extensions.mesh.gateway_reports import RunningGateway, running_gateways
from kvstore.extensions.mesh.model import Document
from kvstore.extensions.mesh.names import Host, covers
from kvstore.extensions.mesh.workloads import service_view

__all__ = ("gateways_of", "unusable_credentials")


def gateways_of(push: PushContext) -> tuple[RunningGateway, ...]:
    """Returns the registered gateways."""
    return running_gateways(
        service_view(name, service.instances(), {})
        for name, service in push.services.items()
        if name.service == GATEWAY
    )


def unusable_credentials(
    push: PushContext, host: Host, listeners: Iterable[tuple[Document[Gateway], Server]]
) -> Iterator[ExplainFinding]:
    """Yields a finding for each unusable credential. `listeners` are those with a route to the
    host."""
    running = gateways_of(push)
    policies = push.policies
    references = [it for it in backend_references(policies, running) if covers(it.host, host.name)]
    for gateway, server in listeners:
        references += listener_references(policies, gateway, server, running)
    errors = (f"{error} ({each.document})" for each in references if (error := each.error))
    return (ExplainFinding("certificates", False, text) for text in dict.fromkeys(errors))
