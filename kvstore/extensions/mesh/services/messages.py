"""Conversions between mesh values and kvstore.mesh.v1 messages."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any, Final

from kvstore.extensions.mesh.explain import ExplainFinding, Explanation, RouteSummary
from kvstore.extensions.mesh.explain.request import Request, parse_claims
from kvstore.extensions.mesh.lint import ClientType
from kvstore.extensions.mesh.manifests.apply_plan import ApplyOutcome, ApplyStep, Manifest
from kvstore.extensions.mesh.manifests.diff import FieldChange
from kvstore.extensions.mesh.manifests.kinds import kind_of
from kvstore.extensions.mesh.manifests.parser import Problem
from kvstore.extensions.mesh.names import ResourceName, check_resource_name, resource_of_key
from kvstore.extensions.mesh.proxies import Proxy
from kvstore.extensions.mesh.resources.model import AnyResource, Kind
from kvstore.model.fields import DEFAULT_NAMESPACE
from kvstore.model.names import check_label
from kvstore.pb import mesh_pb2 as pb

_OUTCOMES: Final = {
    ApplyOutcome.CREATED: pb.CREATED,
    ApplyOutcome.CHANGED: pb.CHANGED,
    ApplyOutcome.UNCHANGED: pb.UNCHANGED,
}


# ---- requests -----------------------------------------------------------------------------------


def files_of(messages: Iterable[Any]) -> Iterator[Manifest]:
    """Converts the files in a request on demand, so that the thread that loads them does it."""
    return (Manifest(each.name, each.content) for each in messages)


def namespace_of(text: str) -> str:
    """Returns the namespace to use for unqualified names. Raises ValidationError."""
    return check_label(text or DEFAULT_NAMESPACE, "namespace")


def name_of(message: Any, namespace: str) -> tuple[Kind, ResourceName]:
    """Returns the kind and name of a resource in a request. Raises ValidationError."""
    name = ResourceName(namespace_of(message.namespace or namespace), message.name)
    check_resource_name(name.name)
    kind = kind_of(message.kind)
    if kind is Kind.NAMESPACE:
        name = ResourceName(namespace_of(name.name), name.name)
    return kind, name


# ---- responses ----------------------------------------------------------------------------------


def name_message(kind: Kind, name: ResourceName) -> Any:
    """Returns a DocumentName message."""
    return pb.DocumentName(kind=kind, namespace=name.namespace, name=name.name)


def name_of_key(key: bytes) -> Any:
    """Returns the DocumentName message for a resource's key. Raises ValidationError for any other
    key."""
    kind, name = resource_of_key(key)
    return name_message(kind_of(kind), name)


def _title(text: str) -> Any:
    """Parses a problem's "Kind namespace/name" title into a DocumentName message."""
    kind, _, name = text.partition(" ")
    return name_message(Kind(kind), ResourceName(*name.split("/"))) if name else None


def problem_message(problem: Problem, target: ClientType | None = None) -> Any:
    """Returns a Problem message."""
    return pb.Problem(
        file=problem.source,
        line=problem.line,
        field=problem.field,
        text=problem.text,
        is_warning=problem.is_warning,
        document=_title(problem.resource),
        target=target or "",
    )


def applied(step: ApplyStep) -> Any:
    """Returns an Applied message."""
    resource = step.parsed.resource
    return pb.Applied(
        document=name_message(resource.kind, resource.name),
        outcome=_OUTCOMES[step.outcome],
        changes=map(_change, step.changes),
    )


def _change(change: FieldChange) -> Any:
    return pb.FieldChange(
        field=change.field,
        before="" if change.before is None else _json(change.before),
        after="" if change.after is None else _json(change.after),
    )


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


# ---- explanations -------------------------------------------------------------------------------


def concrete_request(message: pb.ExplainRequest, now_s: float) -> Request | None:
    """Returns the concrete request to explain, if one was given. Raises ValidationError."""
    if not message.HasField("request"):
        return None
    request = message.request
    headers = {name.lower(): value for name, value in request.headers.items()}
    host = headers.pop("host", message.service)
    return Request(
        request.method or "GET",
        request.host or host,
        request.path or "/",
        headers,
        parse_claims(request.claims) if request.claims else None,
        "" if request.plaintext else request.principal.removeprefix("spiffe://") or None,
        request.source_ip,
        request.sni,
        now_s,
    )


def explanation(
    result: Explanation, proxies: Iterable[Proxy], more: Iterable[ExplainFinding]
) -> Any:
    """Returns an ExplainResponse message."""
    findings = (*result.findings, *more)
    caller = result.caller
    return pb.ExplainResponse(
        host=result.host,
        port=result.port,
        caller=f"{caller.service}.{caller.namespace}"
        if caller
        else f"a workload in {result.namespace}",
        passes=all(each.passes for each in findings),
        findings=[
            pb.Finding(topic=each.topic, passes=each.passes, text=each.text) for each in findings
        ],
        ways=map(_route, result.route_summaries),
        documents=map(_resource_name, result.resources),
        hidden=[
            pb.Hidden(document=_resource_name(it.resource), why=it.why) for it in result.hidden
        ],
        proxies=map(_proxy, proxies),
        verdicts=[pb.Verdict(**each._asdict()) for each in result.verdicts],
    )


def _resource_name(resource: AnyResource) -> Any:
    return name_message(resource.kind, resource.name)


def _route(route: RouteSummary) -> Any:
    return pb.Route(
        calls=route.calls,
        goals=[
            pb.Destination(
                host=each.host,
                subset=each.subset,
                share=each.share,
                instances=each.instances,
                others=each.others,
            )
            for each in route.destinations
        ],
        timeout=route.timeout,
        retries=route.retries,
        more=route.more,
    )


def _proxy(proxy: Proxy) -> Any:
    return pb.Proxy(
        name=proxy.name,
        agent=proxy.agent,
        resources=[pb.Resource(**each._asdict()) for each in proxy.resources],
        refused=[pb.Nack(**each._asdict()) for each in proxy.refused],
    )
