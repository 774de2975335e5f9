"""Schemas of object references: parents, backends and secrets."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from kvstore.base.parsing.strict_yaml import SourceNode
from kvstore.extensions.mesh.gateway_api.values import GROUP, Backend, Parent, Referent
from kvstore.extensions.mesh.names import Host, Scope, check_resource_name, host_of_service
from kvstore.extensions.mesh.resources.routing import Destination, Headers, Target
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    Message,
    PresentFields,
    Reader,
    Scalar,
)
from kvstore.extensions.mesh.schema.scalars import NAMESPACE, PORT, TEXT, number
from kvstore.model.fields import ServiceName
from kvstore.model.names import ValidationError, check_label

_WEIGHT_MAX: Final = 1_000_000
_ISTIO: Final = "networking.istio.io"
_NO_HEADERS: Final = Headers()

OBJECT_NAME: Final = Scalar("name", lambda node, _: check_resource_name(node.text()))
ANY_TEXT: Final = Scalar("string", lambda node, _: node.text())
"""A string that may be empty."""


def hostname(text: str, *, may_be_pattern: bool = True) -> str:
    """Validates an external host name and returns it in lowercase. Raises `ValueError`."""
    name = text.lower().removesuffix(".")
    wild, rest = ("*.", name[2:]) if name.startswith("*.") else ("", name)
    if wild and not may_be_pattern:
        raise ValueError(f"{text:.100} must be a single host, not a wildcard")
    if rest.replace(".", "").isdigit() or ":" in rest:
        raise ValueError(f"{text:.100} must be a host name, not an IP address")
    for label in rest.split("."):
        try:
            check_label(label, "DNS label")
        except ValidationError as error:
            raise ValueError(f"invalid host name {text:.100}: {error}") from None
    return wild + rest


HOSTNAME: Final = Scalar("host", lambda node, _: hostname(node.text()))
PRECISE_HOSTNAME: Final = Scalar(
    "host", lambda node, _: hostname(node.text(), may_be_pattern=False)
)


def referent_fields(kind: str, group: str = "") -> tuple[Field, ...]:
    """Returns the fields of an object reference, with `kind` and `group` as defaults."""
    return (
        Field("name", OBJECT_NAME, "", required=True),
        Field("namespace", NAMESPACE, "default: this namespace"),
        Field("kind", TEXT, f"default `{kind}`"),
        Field("group", TEXT, f"default `{group}`" if group else "API group"),
    )


def _referent(scope: Scope, name: str, kind: str, group: str = "", namespace: str = "") -> Referent:
    return Referent(group, kind, namespace or scope.namespace, name)


def reference(title: str, description: str, kind: str, group: str = "", **options: Any) -> Message:
    """Returns the schema of an object reference, with `kind` and `group` as defaults."""
    build = partial(_referent, kind=kind, group=group)
    return Message(
        title, description, build, referent_fields(kind, group), is_scoped=True, **options
    )


PARAMETERS: Final = Field(
    "parametersRef",
    Message(
        "ParametersReference",
        "",
        _referent,
        (
            Field("name", TEXT, "", required=True),
            Field("kind", TEXT, "", required=True),
            Field("group", ANY_TEXT, "API group"),
            Field("namespace", NAMESPACE, ""),
        ),
        is_scoped=True,
    ),
    "no kind is supported, so it is reported as `InvalidParameters`",
    "parameters",
)

# ---- parents ------------------------------------------------------------------------------------


def parent(
    scope: Scope,
    name: str,
    namespace: str = "",
    kind: str = "Gateway",
    group: str | None = None,
    section: str = "",
    port: int = 0,
) -> Parent:
    """Builds a parent or policy target reference."""
    to = Referent(GROUP if group is None else group, kind, namespace or scope.namespace, name)
    host = None
    if (to.group, kind) == ("", "Service"):
        check_label(name, "service")
        host = host_of_service(ServiceName(to.namespace, name), scope.domain)
    return Parent(to, section, port, host)


_PARENTS: Final = {("Gateway", GROUP), ("ListenerSet", GROUP), ("Service", "")}


def _check_parent(parent: Parent, present: PresentFields) -> None:
    if (parent.to.kind, parent.to.group) in _PARENTS:
        return
    if parent.to.kind == "Service":
        raise FieldError(
            "kind",
            'a Service parent requires group: "", because the default is the Gateway API group',
        )
    what = f"{parent.to.kind:.60} ({parent.to.group:.60})"
    present.warn("kind", f"unsupported parent kind {what}; the route is not attached to it")


PARENT: Final = Message(
    "ParentReference",
    "The parent of a route.",
    parent,
    (
        *referent_fields("Gateway", GROUP),
        Field("sectionName", OBJECT_NAME, "listener or Service port name", "section"),
        Field("port", PORT, "only this port"),
    ),
    is_scoped=True,
    check=_check_parent,
)

# ---- backends -----------------------------------------------------------------------------------


def backend(
    scope: Scope,
    name: str,
    namespace: str = "",
    kind: str = "Service",
    group: str = "",
    port: int = 0,
    weight: int = 1,
    headers: Headers = _NO_HEADERS,
) -> Backend:
    """Builds a backend reference."""
    to = Referent(group, kind, namespace or scope.namespace, name)
    host, problem = Host(name), ""
    if (group, kind) == ("", "Service"):
        host = host_of_service(ServiceName(to.namespace, name), scope.domain)
    elif (group, kind) != (_ISTIO, "Hostname"):
        problem = f"unsupported backend kind {kind:.60} ({group:.60})"
    return Backend(to, Target(Destination(host, "", port), weight, headers), problem)


def check_backend(found: Backend, present: PresentFields) -> None:
    """Warns about an unsupported backend. Raises `ValueError` if a Service has no port."""
    if found.problem:
        present.warn("kind", f"{found.problem}, so its share of the traffic is rejected")
    elif found.to.kind == "Service" and "port" not in present:
        raise ValueError("port is required for a Service")


def _backend_name(node: SourceNode, _reader: Reader) -> str:
    text = node.text()
    return hostname(text) if "." in text else check_label(text, "service")


BACKEND_FIELDS: Final = (
    Field("name", Scalar("name", _backend_name), "a service", required=True),
    Field("port", PORT, "service port (required)"),
    Field("namespace", NAMESPACE, "default: this namespace"),
    Field(
        "kind",
        TEXT,
        f"default `Service`; `Hostname` (`{_ISTIO}`) for a ServiceEntry host",
    ),
    Field("group", TEXT, "API group"),
)
WEIGHT: Final = Field("weight", number(0, _WEIGHT_MAX), "relative weight; default 1")
STREAM_BACKEND: Final = Message(
    "BackendRef",
    "A weighted backend for connections.",
    backend,
    (*BACKEND_FIELDS, WEIGHT),
    is_scoped=True,
    check=check_backend,
)
