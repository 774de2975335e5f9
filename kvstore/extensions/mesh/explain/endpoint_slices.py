"""Describes what EndpointSlices contribute to a Service's port."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.extensions.mesh.endpoint_slices import targets_of
from kvstore.extensions.mesh.envoy.backends import Backend, slice_port
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.explain.findings import ExplainFinding
from kvstore.extensions.mesh.lint.warning import format_list

__all__ = ("slice_findings",)


def slice_findings(context: TranslationContext, backend: Backend) -> Iterator[ExplainFinding]:
    """Yields one finding for each slice of the Service."""
    service = context.push.policies.kubernetes_by_host.get(backend.host.name)
    if service is None:
        return
    for resource in context.endpoint_slices(service):
        port = slice_port(service.spec, [resource.spec], backend.port.number)
        targets = list(targets_of([resource.spec], port)) if port else []
        if not targets:
            text = f"{resource} has no endpoints for port {backend.port.number}"
            yield ExplainFinding("endpoints", not resource.spec.endpoints, text)
            continue
        unready = [
            f"{each.address} ({'terminating' if each.is_draining else 'not ready'})"
            for each, _, _ in targets
            if not each.is_ready
        ]
        ready = f"{len(targets) - len(unready)} of {len(targets)} ready"
        text = f"{resource}: {ready} on port {targets[0].port.number}"
        yield ExplainFinding(
            "endpoints", True, f"{text}; {format_list(unready)}" if unready else text
        )
