"""Policies for calls between services as operations: `client.call(mesh.apply({"a.yaml": text}))`.

Answers are the messages of `protos/mesh.proto`, which says what is in them.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from kvstore.client.call import Effect, Unary, as_is
from kvstore.client.keys import Key, to_bytes
from kvstore.pb import mesh_pb2 as pb

__all__ = ("KINDS", "Name", "Request", "apply", "delete", "documents", "explain", "lint")

KINDS: Final = {
    "vs": "virtualservice",
    "dr": "destinationrule",
    "se": "serviceentry",
    "we": "workloadentry",
    "pa": "peerauthentication",
    "ap": "authorizationpolicy",
    "ra": "requestauthentication",
    "gw": "gateway",
    "svc": "service",
    "ns": "namespace",
    "endpointslice": "endpointslice",
    "iop": "istiooperator",
    "meshconfig": "istiooperator",
    "gtw": "kubernetesgateway",
    "lset": "listenerset",
    "gc": "gatewayclass",
    "refgrant": "referencegrant",
    "btlspolicy": "backendtlspolicy",
    **{each: each for each in ("httproute", "grpcroute", "tlsroute", "tcproute", "udproute")},
}
"""Of documents, by their short names; both may be used, in any spelling."""


class Name(NamedTuple):
    """A document."""

    kind: str
    name: str
    namespace: str = ""
    """Empty: that of the whole call."""


class Request(NamedTuple):
    """A request for `explain` to evaluate, as it arrives at a sidecar or a gateway."""

    method: str = "GET"
    path: str = "/"
    host: str = ""
    """Defaults to the service."""
    headers: Mapping[str, str] = {}
    claims: Mapping[str, Any] | None = None
    """The payload of a validly signed JWT."""
    principal: str | None = None
    """The identity in the client certificate; empty for plaintext. None: that of the caller."""
    source_ip: str = ""
    sni: str = ""


def _files(files: Mapping[str, Key]) -> list[Any]:
    return [pb.File(name=name, content=to_bytes(text)) for name, text in files.items()]


def apply(
    files: Mapping[str, Key],
    *,
    namespace: str = "",
    dry_run: bool = False,
    timeout: float | None = None,
) -> Unary[Any]:
    """Put all documents of some files, given by their names, in force at once, or none.

    Look at `accepted`: with mistakes in a file, `problems` says which, and nothing is changed.
    """
    request = pb.ApplyRequest(files=_files(files), namespace=namespace, dry_run=dry_run)
    # Somebody else's change may lie between two attempts.
    effect = Effect.READ if dry_run else Effect.WRITE
    return Unary.of(request, effect, as_is, timeout)


def documents(
    kind: str = "",
    name: str = "",
    *,
    namespace: str = "",
    with_status: bool = False,
    timeout: float | None = None,
) -> Unary[Any]:
    """Documents as they were applied; all of what is not given.

    With `with_status`, resources of the Gateway API also have their `status`, in JSON.
    """
    request = pb.GetRequest(kind=kind, name=name, namespace=namespace, with_status=with_status)
    return Unary.of(request, Effect.READ, as_is, timeout)


def delete(
    names: Iterable[Name] = (),
    files: Mapping[str, Key] | None = None,
    *,
    namespace: str = "",
    timeout: float | None = None,
) -> Unary[Any]:
    """Delete documents by their names, or those that stand in files: all at once, or none."""
    named = [pb.DocumentName(kind=it.kind, namespace=it.namespace, name=it.name) for it in names]
    request = pb.DeleteRequest(documents=named, files=_files(files or {}), namespace=namespace)
    return Unary.of(request, Effect.WRITE, as_is, timeout)


def lint(
    files: Mapping[str, Key] | None = None, *, namespace: str = "", timeout: float | None = None
) -> Unary[Any]:
    """What is surely not meant in files, or in all documents in force."""
    request = pb.LintRequest(files=_files(files or {}), namespace=namespace)
    return Unary.of(request, Effect.READ, as_is, timeout)


def explain(
    service: str,
    caller: str = "",
    *,
    namespace: str = "",
    request: Request | None = None,
    timeout: float | None = None,
) -> Unary[Any]:
    """What counts when a service is called, by another one or by any program.

    With a `request`, the response has `verdicts` about it, unless the member is too old for that.
    """
    message = pb.ExplainRequest(service=service, caller=caller, namespace=namespace)
    if request is not None:
        claims = "" if request.claims is None else json.dumps(dict(request.claims))
        fields = request._asdict() | {"claims": claims, "plaintext": request.principal == ""}
        message.request.CopyFrom(pb.ConcreteRequest(**fields))
    return Unary.of(message, Effect.READ, as_is, timeout)
