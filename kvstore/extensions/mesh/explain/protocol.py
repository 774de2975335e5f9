"""Explains which protocol sidecars assume for a port, and why."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvstore.extensions.mesh.access import Action
from kvstore.extensions.mesh.common_types import APP_PORTS_KEY, protocol_of
from kvstore.extensions.mesh.envoy.backends import Backend
from kvstore.extensions.mesh.envoy.detection import (
    Detection,
    detection_at,
    detection_of,
    fallback_policies,
    outbound_obstacle,
    port_name,
    service_port,
    token_obstacle,
)
from kvstore.extensions.mesh.envoy.push_context import TranslationContext, is_in_mesh
from kvstore.extensions.mesh.explain.findings import ExplainFinding
from kvstore.extensions.mesh.explain.rules import Attributes, evaluate
from kvstore.extensions.mesh.lint.warning import format_list
from kvstore.extensions.mesh.policies import Policies
from kvstore.extensions.mesh.protocols import declares_protocol
from kvstore.extensions.mesh.workloads import labels_of
from kvstore.model.instances import Instance

__all__ = ("protocol",)

_TOPIC: Final = "protocol"


def protocol(context: TranslationContext, backend: Backend) -> Iterator[ExplainFinding]:
    """Yields the decision of the caller's sidecar, then whatever restricts it to HTTP."""
    if not (backend.instances or backend.endpoints or service_port(context, backend)):
        return
    detection = detection_of(context, backend)
    app_protocol = backend.port.protocol
    if detection is None:
        yield ExplainFinding(_TOPIC, True, f"{app_protocol}: {_declaration(context, backend)}")
        if app_protocol.is_http:
            return
    # HTTP-only handling is a failure where the application probably does not speak HTTP.
    passes = detection is not None and detection.expected is None
    if detection:
        reason = _reason(detection, port_name(context, backend), backend.port.number)
        if obstacle := outbound_obstacle(context, backend, detection):
            yield ExplainFinding(_TOPIC, passes, _http_only(reason, obstacle))
            return
    obstacles, is_everywhere = _inbound_obstacles(context, backend)
    if detection and not is_everywhere:
        server_first = ", even if the client sends nothing" if detection.is_server_first else ""
        yield ExplainFinding(
            _TOPIC, True, f"HTTP if detected, otherwise TCP{server_first}: {reason}"
        )
    for obstacle, ids in obstacles.items():
        if not (detection and is_everywhere):
            reason = f"the port name of {format_list(ids)} declares no protocol"
        yield ExplainFinding(_TOPIC, passes, _http_only(reason, obstacle))


def _declaration(context: TranslationContext, backend: Backend) -> str:
    described = service_port(context, backend)
    kind = "ServiceEntry" if backend.entry else "Service"
    if described and described.is_explicit:
        return f"the {kind} declares it"
    name = port_name(context, backend)
    if declares_protocol(name) and protocol_of(name) is backend.port.protocol:
        return f"the port is named {name}"
    return f"the {kind} does not list this port"


def _reason(detection: Detection, name: str, number: int) -> str:
    if detection.expected is None:
        return "the port declares no protocol"
    source = f"the port name {name}" if detection.is_named else f"port {number}"
    return f"{source} suggests {detection.expected.title}"


def _http_only(reason: str, obstacle: str) -> str:
    return f"HTTP only, unless the port is named tcp: {reason}, and {obstacle}"


def _inbound_obstacles(
    context: TranslationContext, backend: Backend
) -> tuple[dict[str, list[str]], bool]:
    """Returns the IDs of the instances whose sidecars have no TCP fallback, by the reason, and
    whether these are all instances."""
    found: dict[str, list[str]] = {}
    for each in backend.instances:
        at, port = backend.port.at(each), backend.port.application_port(each)
        name = next((name for name, number in each.ports.items() if number == at), None)
        has_sidecar = is_in_mesh(each) or APP_PORTS_KEY in each.metadata
        if name is None or not has_sidecar or detection_at(name, port) is None:
            continue
        if obstacle := _inbound_obstacle(context.push.policies, each, port):
            found.setdefault(obstacle, []).append(each.id)
    restricted = sum(map(len, found.values()))
    return found, 0 < restricted == len(backend.instances) + len(backend.endpoints)


def _inbound_obstacle(policies: Policies, instance: Instance, port: int) -> str:
    workload = policies, instance.namespace, labels_of(instance)
    if obstacle := token_obstacle(*workload):
        return obstacle
    connection = Attributes(frozenset((port,)), is_http=False)
    allows, is_denied = [], False
    for each in fallback_policies(*workload):
        if each.spec.dry_run or each.spec.action is Action.AUDIT:
            continue
        results = [evaluate(each, rule, connection) for rule in each.spec.rules]
        if each.spec.action is Action.ALLOW:
            allows.append(any(result is not False for result in results))
        else:
            is_denied = is_denied or True in results
    if is_denied or (allows and not any(allows)):
        return "authorization policies allow no TCP connection"
    return ""
