"""What the audit log records about the RPCs of the mesh and the gateway."""

from __future__ import annotations

from typing import Any, Final

from kvstore.base.audit_events import (
    CHANGE,
    AuditRule,
    AuditRules,
    Fields,
    change,
    is_real_run,
    listed,
    names_of,
    read,
    service_rules,
    set_fields,
)
from kvstore.pb import authorization_pb2  # noqa: F401 - the audit log looks up the types of Check


def _resources(names: Any) -> list[str]:
    return [f"{each.kind}/{each.namespace}/{each.name}" for each in names]


def _mesh_apply(request: Any, response: Any) -> Fields:
    fields = {"files": names_of(request.files)}
    if response is None:
        return fields
    resources = _resources(each.document for each in response.documents)
    outcomes = [
        {**set_fields(each, "document changes"), "fields": [part.field for part in each.changes]}
        for each in response.documents
    ]
    return {**fields, "resources": resources, "outcomes": outcomes, "succeeded": response.accepted}


def _mesh_delete(request: Any, response: Any) -> Fields:
    if response is None:
        return {"files": names_of(request.files), "resources": _resources(request.documents)}
    return {"resources": _resources(response.deleted), "succeeded": response.accepted}


_XDS: Final = AuditRule(None, listed(), api="xds")
_RPCS: Final = {
    **service_rules(
        "kvstore.identity.v1.Identity",
        "Authorities",
        Sign=change("namespace service"),
        Rotate=change("imported=certificates overlap_ms", "signer", imported=bool),
    ),
    **service_rules(
        "kvstore.mesh.v1.Mesh",
        Apply=AuditRule(CHANGE, _mesh_apply, is_real_run),
        Delete=AuditRule(CHANGE, _mesh_delete),
        Get=read("namespace name"),
        Lint=read("namespace"),
        Explain=read("namespace service"),
        Follow=read("namespace service"),
        GetTraffic=read("namespace"),
        AllocateAddresses=change("services", services=list),
    ),
    **service_rules(
        "kvstore.gateway.v1.Gateway",
        "ListPlans ListKeys",
        SetPlan=change("plan=plan.name limits=plan", limits=set_fields),
        PutPlan=change("plan=plan.name limits=plan", limits=set_fields),
        DeletePlan=change("plan=name"),
        CreateKey=change("client plan"),
        ImportKey=change("client plan"),
        ChangePlan=change("client plan"),
        RotateKey=change("client overlap_ms"),
        RevokeKey=change("client"),
        Apply=AuditRule(
            CHANGE,
            listed(
                "plans clients plan_limits=plans client_plans=clients",
                "client_outcomes=clients",
                plans=names_of,
                clients=names_of,
                plan_limits=lambda plans: [set_fields(each) for each in plans],
                client_plans=lambda clients: [each.plan for each in clients],
                client_outcomes=lambda clients: [set_fields(each) for each in clients],
            ),
            is_real_run,
        ),
        GetUsage=read("client"),
    ),
    **service_rules("envoy.service.auth.v3.Authorization", "Check"),
    **service_rules(
        "envoy.service.discovery.v3.AggregatedDiscoveryService",
        StreamAggregatedResources=_XDS,
        DeltaAggregatedResources=_XDS,
    ),
}
AUDIT_RULES: Final = AuditRules(_RPCS)
