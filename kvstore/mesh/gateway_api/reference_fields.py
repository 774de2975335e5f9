"""Fields that refer to other objects: parents of routes, destinations, secrets."""

from __future__ import annotations

from typing import Final

from kvstore.base.documents import Place
from kvstore.mesh.gateway_api.values import GROUP, Backend, Parent, Referent
from kvstore.mesh.names import Host, Scope, check_document_name, host_of_service
from kvstore.mesh.routing import Destination, Headers, Target
from kvstore.mesh.schema.fields import (
    Field,
    FieldError,
    Leaf,
    Message,
    Reader,
    WrittenFields,
)
from kvstore.mesh.schema.leaves import NAMESPACE, PORT, TEXT, number
from kvstore.model.names import Invalid, ServiceName, check_label

__all__ = (
    "BACKEND_FIELDS",
    "HOSTNAME",
    "OBJECT_NAME",
    "PARAMETERS",
    "PARENT",
    "PRECISE_HOSTNAME",
    "STREAM_BACKEND",
    "WEIGHT",
    "backend",
    "check_backend",
    "hostname",
    "parent",
    "referent_fields",
)

_WEIGHT_MAX: Final = 1_000_000
_ISTIO: Final = "networking.istio.io"
_NO_HEADERS: Final = Headers()

OBJECT_NAME: Final = Leaf("name", lambda place, _: check_document_name(place.text()))


def hostname(text: str, *, may_be_pattern: bool = True) -> str:
    """Returns a host that clients outside may name, in lower case. Raises ValueError."""
    name = text.lower().removesuffix(".")
    wild, rest = ("*.", name[2:]) if name.startswith("*.") else ("", name)
    if wild and not may_be_pattern:
        raise ValueError(f"{text:.100}: one host is needed; a * stands for many")
    if rest.replace(".", "").isdigit() or ":" in rest:
        raise ValueError(f"{text:.100} is an address; a host name is needed")
    for label in rest.split("."):
        try:
            check_label(label, "part of a host")
        except Invalid as error:
            raise ValueError(f"{text:.100} is no host name: {error}") from None
    return wild + rest


HOSTNAME: Final = Leaf("host", lambda place, _: hostname(place.text()))
PRECISE_HOSTNAME: Final = Leaf(
    "host", lambda place, _: hostname(place.text(), may_be_pattern=False)
)


def referent_fields(kind: str, group: str = "") -> tuple[Field, ...]:
    """Returns the rows for an object of another document. `kind` and `group` are what counts if
    nothing is written."""
    return (
        Field("name", OBJECT_NAME, "its name", needed=True),
        Field("namespace", NAMESPACE, "that of the document if not written"),
        Field("kind", TEXT, f"`{kind}` if not written"),
        Field("group", TEXT, f"`{group}` if not written" if group else "its API group"),
    )


def _parameters(
    scope: Scope, name: str, kind: str, group: str = "", namespace: str = ""
) -> Referent:
    return Referent(group, kind, namespace or scope.namespace, name)


PARAMETERS: Final = Field(
    "parametersRef",
    Message(
        "ParametersReference",
        "",
        _parameters,
        (
            Field("name", TEXT, "its name", needed=True),
            Field("kind", TEXT, "its kind", needed=True),
            Field("group", Leaf("text", lambda place, _: place.text()), "its API group"),
            Field("namespace", NAMESPACE, "its namespace"),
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
    """Makes a reference to an object that a document is about."""
    to = Referent(GROUP if group is None else group, kind, namespace or scope.namespace, name)
    host = None
    if (to.group, kind) == ("", "Service"):
        check_label(name, "service")
        host = host_of_service(ServiceName(to.namespace, name), scope.domain)
    return Parent(to, section, port, host)


_PARENTS: Final = {("Gateway", GROUP), ("ListenerSet", GROUP), ("Service", "")}


def _check_parent(parent: Parent, given: WrittenFields) -> None:
    if (parent.to.kind, parent.to.group) in _PARENTS:
        return
    if parent.to.kind == "Service":
        raise FieldError("kind", 'a Service needs group: "", or a kind of the Gateway API is meant')
    what = f"{parent.to.kind:.60} ({parent.to.group:.60})"
    given.warn("kind", f"{what} is not known here, so that nothing is attached to it")


PARENT: Final = Message(
    "ParentReference",
    "What a route is attached to.",
    parent,
    (
        *referent_fields("Gateway", GROUP),
        Field("sectionName", OBJECT_NAME, "a listener, or a port of the Service", "section"),
        Field("port", PORT, "only this port"),
    ),
    is_scoped=True,
    check=_check_parent,
)

# ---- destinations -------------------------------------------------------------------------------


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
    """Makes a destination."""
    to = Referent(group, kind, namespace or scope.namespace, name)
    host, problem = Host(name), ""
    if (group, kind) == ("", "Service"):
        host = host_of_service(ServiceName(to.namespace, name), scope.domain)
    elif (group, kind) != (_ISTIO, "Hostname"):
        problem = f"there is no {kind:.60} ({group:.60}) here"
    return Backend(to, Target(Destination(host, "", port), weight, headers), problem)


def check_backend(found: Backend, given: WrittenFields) -> None:
    """Warns of a destination that cannot get anything. Raises ValueError."""
    if found.problem:
        given.warn("kind", f"{found.problem}, so that its share of the traffic is rejected")
    elif found.to.kind == "Service" and "port" not in given:
        raise ValueError("port is missing; a Service needs one")


def _backend_name(place: Place, _reader: Reader) -> str:
    text = place.text()
    return hostname(text) if "." in text else check_label(text, "service")


BACKEND_FIELDS: Final = (
    Field("name", Leaf("name", _backend_name), "a service", needed=True),
    Field("port", PORT, "a port of the service (needed)"),
    Field("namespace", NAMESPACE, "that of the document if not written"),
    Field(
        "kind",
        TEXT,
        f"`Service` if not written; `Hostname` (`{_ISTIO}`) for a host of a ServiceEntry",
    ),
    Field("group", TEXT, "its API group"),
)
WEIGHT: Final = Field("weight", number(0, _WEIGHT_MAX), "its share of all weights; 1")
STREAM_BACKEND: Final = Message(
    "BackendRef",
    "A service among which connections are split.",
    backend,
    (*BACKEND_FIELDS, WEIGHT),
    is_scoped=True,
    check=check_backend,
)
