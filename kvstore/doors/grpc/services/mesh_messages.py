"""Conversions between mesh values and kvstore.mesh.v1 messages."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, Final

from kvstore.mesh.applying import File, Outcome, Step
from kvstore.mesh.diff import Change
from kvstore.mesh.explain import Explanation, Finding, Way
from kvstore.mesh.explain.request import Request, parse_claims
from kvstore.mesh.kinds import kind_of
from kvstore.mesh.lint import Target
from kvstore.mesh.model import AnyDocument, Kind
from kvstore.mesh.names import DocumentName, check_document_name, document_of_key
from kvstore.mesh.proxies import Proxy
from kvstore.mesh.reading import Problem
from kvstore.model.names import DEFAULT_NAMESPACE, check_label
from kvstore.pb import mesh_pb2 as pb

__all__ = (
    "applied",
    "concrete_request",
    "explanation",
    "files_of",
    "name_message",
    "name_of",
    "name_of_key",
    "namespace_of",
    "problem_message",
)

_OUTCOMES: Final = {
    Outcome.CREATED: pb.CREATED,
    Outcome.CHANGED: pb.CHANGED,
    Outcome.UNCHANGED: pb.UNCHANGED,
}


# ---- requests -----------------------------------------------------------------------------------


def files_of(messages: Iterable[Any]) -> list[File]:
    """Returns the files in a request."""
    return [File(each.name, each.content) for each in messages]


def namespace_of(text: str) -> str:
    """Returns the namespace to use for unqualified names. Raises Invalid."""
    return check_label(text or DEFAULT_NAMESPACE, "namespace")


def name_of(message: Any, namespace: str) -> tuple[Kind, DocumentName]:
    """Returns the kind and name of a resource in a request. Raises Invalid."""
    name = DocumentName(namespace_of(message.namespace or namespace), message.name)
    check_document_name(name.name)
    kind = kind_of(message.kind)
    if kind is Kind.NAMESPACE:
        name = DocumentName(namespace_of(name.name), name.name)
    return kind, name


# ---- responses ----------------------------------------------------------------------------------


def name_message(kind: Kind, name: DocumentName) -> Any:
    """Returns a DocumentName message."""
    return pb.DocumentName(kind=kind, namespace=name.namespace, name=name.name)


def name_of_key(key: bytes) -> Any:
    """Returns the DocumentName message for a resource's key. Raises Invalid for any other key."""
    kind, name = document_of_key(key)
    return name_message(kind_of(kind), name)


def _title(text: str) -> Any:
    """Parses a problem's "Kind namespace/name" title into a DocumentName message."""
    kind, _, name = text.partition(" ")
    return name_message(Kind(kind), DocumentName(*name.split("/"))) if name else None


def problem_message(found: Problem, target: Target | None = None) -> Any:
    """Returns a Problem message."""
    return pb.Problem(
        file=found.source,
        line=found.line,
        field=found.field,
        text=found.text,
        is_warning=found.is_warning,
        document=_title(found.document),
        target=target or "",
    )


def applied(step: Step) -> Any:
    """Returns an Applied message."""
    document = step.written.document
    return pb.Applied(
        document=name_message(document.kind, document.name),
        outcome=_OUTCOMES[step.outcome],
        changes=map(_change, step.changes),
    )


def _change(found: Change) -> Any:
    return pb.FieldChange(
        field=found.field,
        before="" if found.before is None else _json(found.before),
        after="" if found.after is None else _json(found.after),
    )


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


# ---- explanations -------------------------------------------------------------------------------


def concrete_request(message: pb.ExplainRequest, now_s: float) -> Request | None:
    """Returns the concrete request to explain, if one was given. Raises Invalid."""
    if not message.HasField("request"):
        return None
    given = message.request
    headers = {name.lower(): value for name, value in given.headers.items()}
    host = headers.pop("host", message.service)
    return Request(
        given.method or "GET",
        given.host or host,
        given.path or "/",
        headers,
        parse_claims(given.claims) if given.claims else None,
        "" if given.plaintext else given.principal.removeprefix("spiffe://") or None,
        given.source_ip,
        given.sni,
        now_s,
    )


def explanation(found: Explanation, proxies: Iterable[Proxy], more: Iterable[Finding]) -> Any:
    """Returns an ExplainResponse message."""
    findings = (*found.findings, *more)
    who = found.caller
    return pb.ExplainResponse(
        host=found.host,
        port=found.port,
        caller=f"{who.service}.{who.namespace}" if who else f"a workload in {found.namespace}",
        passes=all(each.passes for each in findings),
        findings=[pb.Finding(**each._asdict()) for each in findings],
        ways=map(_way, found.ways),
        documents=map(_document, found.documents),
        hidden=[pb.Hidden(document=_document(it.document), why=it.why) for it in found.hidden],
        proxies=map(_proxy, proxies),
        verdicts=[pb.Verdict(**each._asdict()) for each in found.verdicts],
    )


def _document(found: AnyDocument) -> Any:
    return name_message(found.kind, found.name)


def _way(found: Way) -> Any:
    return pb.Way(
        calls=found.calls,
        goals=[
            pb.Goal(
                host=each.host,
                subset=each.subset,
                share=each.share,
                instances=each.instances,
                others=each.others,
            )
            for each in found.goals
        ],
        timeout=found.timeout,
        retries=found.retries,
        more=found.more,
    )


def _proxy(found: Proxy) -> Any:
    return pb.Proxy(
        name=found.name,
        agent=found.agent,
        resources=[pb.Resource(**each._asdict()) for each in found.taken],
        refused=[pb.Refusal(**each._asdict()) for each in found.refused],
    )
