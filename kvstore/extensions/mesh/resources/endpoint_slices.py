"""The Kubernetes EndpointSlice, which adds unregistered addresses to a Service.

The rules are those of kube-proxy. A slice names its Service in a label. A Service port maps to the
slice port with the same name and transport protocol, so `targetPort` is not used. Ready endpoints
get traffic; if there are none, terminating endpoints that are still serving do.

A slice has no `spec`; its fields are at the top level.
"""

import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any, Final, NamedTuple

from kvstore.base.parsing.strict_yaml import SourceNode
from kvstore.extensions.mesh.resources.common_types import TLS_MODE, Protocol, ServicePort
from kvstore.extensions.mesh.resources.registry_entries import APP_PROTOCOL, TRANSPORT
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
    check_unique,
    fields_of,
)
from kvstore.extensions.mesh.schema.scalars import FLAG, LABELS, PORT, TEXT, choice
from kvstore.model.names import check_label

SERVICE_NAME_LABEL: Final = "kubernetes.io/service-name"
DISCOVERY: Final = "discovery.k8s.io"
"""The API group."""
_ENDPOINTS_MAX: Final = 1_000
_PORTS_MAX: Final = 100
_ADDRESSES_MAX: Final = 100
_FQDN: Final = "FQDN"


class SlicePort(NamedTuple):
    """A port on which all endpoints of a slice listen."""

    number: Annotated[int, Field("port", PORT, "port on which the endpoints listen")] = 0
    """0 if the slice omits it; such a port gets no traffic."""
    name: Annotated[
        str,
        Field(
            "name",
            Scalar("name", lambda node, _: node.text() and check_label(node.text(), "port")),
            "name of the Service's port, if any",
            before="port",
        ),
    ] = ""
    transport: Annotated[
        str, Field("protocol", TRANSPORT, "must match the Service's port; default `TCP`")
    ] = "TCP"
    app_protocol: Annotated[
        Protocol | None,
        APP_PROTOCOL,
        "`kubernetes.io/h2c` or `grpc` upgrades an HTTP port of the Service to HTTP/2 if all "
        "its backends are in slices that specify it; otherwise the Service decides",
    ] = None

    def upgrades(self, port: ServicePort) -> bool:
        """Whether it declares HTTP/2 for an HTTP port of the Service that has no `appProtocol`."""
        is_open = port.protocol is Protocol.HTTP and not port.is_explicit
        return is_open and self.app_protocol in (Protocol.HTTP2, Protocol.GRPC)

    def serves(self, port: ServicePort) -> bool:
        """Whether a port of the Service leads to this one."""
        is_same_transport = (self.transport != "TCP") is (port.protocol is Protocol.UDP)
        return bool(self.number) and self.name == port.name and is_same_transport


def _check_port(port: SlicePort, present: PresentFields) -> None:
    if not port.number:
        present.warn("port", "port is not set, so this entry gets no traffic; add the port number")


_PORT: Final = Message("EndpointPort", "", SlicePort, check=_check_port)


class _Conditions(NamedTuple):
    ready: Annotated[bool, FLAG, "the endpoint gets traffic; default `true`"] = True
    serving: Annotated[bool, FLAG, "it can respond, even while terminating; default `true`"] = True
    terminating: Annotated[
        bool,
        FLAG,
        "if serving and not ready, it gets traffic while no backend is ready; default `false`",
    ] = False


_READY: Final = _Conditions()
_CONDITIONS: Final = Message("EndpointConditions", "", _Conditions)


class SliceEndpoint(NamedTuple):
    """One address of a slice."""

    address: str
    zone: str = ""
    is_ready: bool = True
    is_draining: bool = False
    """Whether it is terminating, and still serves."""


def _endpoint(
    addresses: tuple[str, ...], conditions: _Conditions = _READY, zone: str = "", **_unused: Any
) -> SliceEndpoint:
    is_draining = conditions.serving and conditions.terminating
    return SliceEndpoint(addresses[0], zone, conditions.ready, is_draining)


def _addresses(node: SourceNode, reader: Reader) -> tuple[str, ...]:
    addresses: tuple[str, ...] = ListOf(TEXT, 1, _ADDRESSES_MAX).read(node, reader)[0]
    if len(addresses) > 1:
        reader.warn(node, "only the first address gets traffic; add one endpoint per address")
    return addresses


_ENDPOINT: Final = Message(
    "Endpoint (EndpointSlice)",
    "",
    _endpoint,
    (
        Field(
            "addresses",
            Scalar("list of IP addresses", _addresses, lambda node: list(node.strings())),
            "as in Kubernetes, only the first is used",
            required=True,
        ),
        Field("conditions", _CONDITIONS, "endpoint state; proxies do not health-check it"),
        Field("zone", TEXT, "for locality load balancing"),
        Field("hostname", TEXT, "informational"),
        Field("nodeName", TEXT, "informational"),
        Field("targetRef", LABELS, "informational"),
        *(
            Field(
                name, TEXT, "", ignored="use `zone` and a DestinationRule with `localityLbSetting`"
            )
            for name in ("hints", "deprecatedTopology", "topology")
        ),
    ),
)


def _checked_address(text: str, address_type: str) -> str:
    """Returns the canonical form of an address. Raises ValueError."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        raise ValueError(f"{text!r:.60} is not an IP address") from None
    is_ipv6 = isinstance(address, ipaddress.IPv6Address)
    if address_type != f"IPv{address.version}" or (is_ipv6 and "." in text) or "%" in text:
        raise ValueError(f"{text!r:.60} is not a plain {address_type} address; check addressType")
    plain = getattr(address, "ipv4_mapped", None) or address
    if plain.is_unspecified or plain.is_multicast or plain.is_link_local:
        raise ValueError(f"{text} is unspecified, multicast or link-local; use a host's address")
    return str(address)


@dataclass(frozen=True, slots=True)
class EndpointSlice:
    """A `kind: EndpointSlice`."""

    ports: Annotated[
        tuple[SlicePort, ...],
        ListOf(_PORT, 0, _PORTS_MAX),
        "matched with the Service's ports by name",
    ] = ()
    endpoints: Annotated[
        tuple[SliceEndpoint, ...],
        ListOf(_ENDPOINT, 0, _ENDPOINTS_MAX),
        f"at most {_ENDPOINTS_MAX:,}",
    ] = ()
    service: str = ""
    """The name of a Service in the same namespace; empty if the label is missing."""
    has_identity: bool = False
    """Whether a label declares that the endpoints accept mutual TLS."""

    def own_ports(self) -> tuple[ServicePort, ...]:
        """Returns the ports on which clients reach the endpoints if the Service lists none, as a
        headless one may."""
        return tuple(
            ServicePort(
                it.number, it.name, Protocol.HTTP if it.transport == "TCP" else Protocol.UDP
            )
            for it in self.ports
        )


def _slice(
    address_type: str, ports: tuple[SlicePort, ...] = (), endpoints: tuple[SliceEndpoint, ...] = ()
) -> EndpointSlice:
    names = [each.name for each in ports]
    check_unique("ports", names, "duplicate port name {!r}; names must be unique")
    if address_type == _FQDN:
        return EndpointSlice(ports)
    checked = []
    for at, each in enumerate(endpoints):
        try:
            checked.append(each._replace(address=_checked_address(each.address, address_type)))
        except ValueError as error:
            raise FieldError("endpoints", f"endpoints[{at}]: {error}") from None
    return EndpointSlice(ports, tuple(checked))


def _address_type(node: SourceNode, reader: Reader) -> str:
    found: str = _ADDRESS_TYPES.parse(node, reader)
    if found == _FQDN:
        reader.warn(node, "FQDN endpoints get no traffic, as in Kubernetes; use a WorkloadEntry")
    return found


_ADDRESS_TYPES: Final = choice({each: each for each in ("IPv4", "IPv6", _FQDN)})
ENDPOINT_SLICE: Final = Message(
    "EndpointSlice",
    "The Kubernetes `EndpointSlice` (`discovery.k8s.io/v1`) adds endpoints to the "
    f"[Service](#service) named by its label `{SERVICE_NAME_LABEL}`, alongside any registered "
    "instances. A Service may have several slices. The fields are at the top level, not in "
    "`spec`. Only proxies and gRPC clients see these endpoints; the registry and DNS do not. "
    "Applying a slice requires [permission to register instances](../how-to/authentication.md) of "
    "its service.\n\n"
    "Callers use mutual TLS if a `STRICT` PeerAuthentication applies, or if the slice has the "
    f"label `{TLS_MODE[0]}: {TLS_MODE[1]}`. The endpoints must then have the identity of the "
    "service, or of the `app` that it selects. Otherwise, callers use plaintext. If the service's "
    "instances use mutual TLS, proxyless gRPC clients omit the plaintext endpoints, unless a "
    "PeerAuthentication sets `PERMISSIVE` or `DISABLE`.",
    _slice,
    (
        *fields_of(EndpointSlice),
        Field(
            "addressType",
            replace(_ADDRESS_TYPES, parse=_address_type),
            "`FQDN` endpoints get no traffic",
            required=True,
            before="ports",
        ),
    ),
)


def with_labels(found: EndpointSlice, labels: Mapping[str, str]) -> EndpointSlice:
    """Returns the slice with the service name and TLS mode from its labels. Raises
    `ValidationError`."""
    service = labels.get(SERVICE_NAME_LABEL, "")
    return replace(
        found,
        service=service and check_label(service, "service"),
        has_identity=labels.get(TLS_MODE[0]) == TLS_MODE[1],
    )


class SliceTarget(NamedTuple):
    """An endpoint to which a port of a Service leads."""

    endpoint: SliceEndpoint
    port: SlicePort
    has_identity: bool


def targets_of(slices: Iterable[EndpointSlice], port: ServicePort) -> Iterator[SliceTarget]:
    """Yields the endpoints for a port of a Service, whatever their conditions are."""
    for each in slices:
        if own := next((it for it in each.ports if it.serves(port)), None):
            yield from (SliceTarget(it, own, each.has_identity) for it in each.endpoints)


def usable(targets: Sequence[SliceTarget], *, has_others: bool) -> list[SliceTarget]:
    """Returns the endpoints that get traffic. `has_others` is whether the Service has other ready
    backends."""
    ready = [each for each in targets if each.endpoint.is_ready]
    if ready or has_others:
        return ready
    return [each for each in targets if each.endpoint.is_draining]
