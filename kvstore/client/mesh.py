"""Operations on service mesh resources: `client.call(mesh.apply({"a.yaml": text}))`.

The results are the messages defined in `protos/mesh.proto`. Every `timeout` is in seconds and
defaults to the client's timeout.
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
    "sidecar": "sidecar",
    "iop": "istiooperator",
    "meshconfig": "istiooperator",
    "gtw": "kubernetesgateway",
    "lset": "listenerset",
    "gc": "gatewayclass",
    "refgrant": "referencegrant",
    "btlspolicy": "backendtlspolicy",
    **{each: each for each in ("httproute", "grpcroute", "tlsroute", "tcproute", "udproute")},
}
"""Resource kinds by short name. Both forms are accepted, case-insensitively."""


class Name(NamedTuple):
    """Identifies a mesh resource."""

    kind: str
    name: str
    namespace: str = ""
    """If empty, the namespace of the request is used."""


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
    """Applies all resources in a set of manifests atomically.

    Args:
        files: Contents of the manifests, by file name.
        namespace: Namespace for resources that do not specify one.
        dry_run: Validate the resources without storing them.
        timeout: Timeout in seconds.

    Returns:
        An operation whose result has an `accepted` field. If that is false, nothing was changed and
        `problems` lists the validation errors.
    """
    request = pb.ApplyRequest(files=_files(files), namespace=namespace, dry_run=dry_run)
    # A retry could overwrite another client's change.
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
    """Lists resources as they were applied. An empty filter matches everything.

    Args:
        kind: Resource kind to filter by.
        name: Resource name to filter by.
        namespace: Namespace to filter by.
        with_status: Include the `status` of Gateway API resources, as JSON.
        timeout: Timeout in seconds.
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
    """Deletes resources atomically.

    Args:
        names: Resources to delete.
        files: Manifests whose resources to delete, by file name.
        namespace: Namespace for resources that do not specify one.
        timeout: Timeout in seconds.
    """
    named = [pb.DocumentName(kind=it.kind, namespace=it.namespace, name=it.name) for it in names]
    request = pb.DeleteRequest(documents=named, files=_files(files or {}), namespace=namespace)
    return Unary.of(request, Effect.WRITE, as_is, timeout)


def lint(
    files: Mapping[str, Key] | None = None, *, namespace: str = "", timeout: float | None = None
) -> Unary[Any]:
    """Checks resources for likely configuration errors.

    Args:
        files: Manifests to check, by file name. By default, the applied resources are checked.
        namespace: Namespace for resources that do not specify one.
        timeout: Timeout in seconds.
    """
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
    """Explains which routes and policies apply to requests to a service.

    Args:
        service: The destination service.
        caller: The calling service, or empty for any caller.
        namespace: Namespace of the service.
        request: A specific request to evaluate. The result then contains `verdicts`, unless the
            member's version predates that feature.
        timeout: Timeout in seconds.
    """
    message = pb.ExplainRequest(service=service, caller=caller, namespace=namespace)
    if request is not None:
        claims = "" if request.claims is None else json.dumps(dict(request.claims))
        fields: dict[str, Any] = request._asdict()
        fields.update(claims=claims, plaintext=request.principal == "")
        message.request.CopyFrom(pb.ConcreteRequest(**fields))
    return Unary.of(message, Effect.READ, as_is, timeout)
