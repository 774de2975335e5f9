"""Schema of the Kubernetes EndpointSlice. It has no `spec`; its fields are at the top level."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from kvstore.base.strict_yaml import SourceNode
from kvstore.extensions.mesh.common_types import TLS_MODE
from kvstore.extensions.mesh.endpoint_slices import (
    SERVICE_NAME_LABEL,
    EndpointSlice,
    SliceEndpoint,
    SlicePort,
)
from kvstore.extensions.mesh.schema.entries import APP_PROTOCOL, TRANSPORT
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
)
from kvstore.extensions.mesh.schema.scalars import FLAG, LABELS, PORT, TEXT, choice
from kvstore.model.names import check_label

DISCOVERY: Final = "discovery.k8s.io"
"""The API group."""
_ENDPOINTS_MAX: Final = 1_000
_PORTS_MAX: Final = 100
_ADDRESSES_MAX: Final = 100
_FQDN: Final = "FQDN"


def _port_name(node: SourceNode, _reader: Reader) -> str:
    return node.text() and check_label(node.text(), "port")


def _check_port(port: SlicePort, present: PresentFields) -> None:
    if not port.number:
        present.warn("port", "port is not set, so this entry gets no traffic; add the port number")


_PORT: Final = Message(
    "EndpointPort",
    "",
    SlicePort,
    (
        Field("name", Scalar("name", _port_name), "name of the Service's port, if any"),
        Field("port", PORT, "port on which the endpoints listen", "number"),
        Field("protocol", TRANSPORT, "must match the Service's port; default `TCP`", "transport"),
        Field(
            "appProtocol",
            APP_PROTOCOL,
            "`kubernetes.io/h2c` or `grpc` upgrades an HTTP port of the Service to HTTP/2 if all "
            "its backends are in slices that specify it; otherwise the Service decides",
        ),
    ),
    check=_check_port,
)


class _Conditions(NamedTuple):
    ready: bool = True
    serving: bool = True
    terminating: bool = False


_READY: Final = _Conditions()
_CONDITIONS: Final = Message(
    "EndpointConditions",
    "",
    _Conditions,
    (
        Field("ready", FLAG, "the endpoint gets traffic; default `true`"),
        Field("serving", FLAG, "it can respond, even while terminating; default `true`"),
        Field(
            "terminating",
            FLAG,
            "if serving and not ready, it gets traffic while no backend is ready; default `false`",
        ),
    ),
)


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


def _slice(
    address_type: str, ports: tuple[SlicePort, ...] = (), endpoints: tuple[SliceEndpoint, ...] = ()
) -> EndpointSlice:
    names = [each.name for each in ports]
    for name in names:
        if names.count(name) > 1:
            raise FieldError("ports", f"duplicate port name {name!r}; names must be unique")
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
    "its service. Clients with an identity use mutual TLS if a `STRICT` PeerAuthentication "
    f"applies or the slice has the label `{TLS_MODE[0]}: {TLS_MODE[1]}`; they expect the identity "
    "of the service, or of the `app` that it selects. Otherwise they use plaintext, and `mesh "
    "lint` warns if the service's instances use mutual TLS.",
    _slice,
    (
        Field(
            "addressType",
            replace(_ADDRESS_TYPES, parse=_address_type),
            "`FQDN` endpoints get no traffic",
            required=True,
        ),
        Field("ports", ListOf(_PORT, 0, _PORTS_MAX), "matched with the Service's ports by name"),
        Field("endpoints", ListOf(_ENDPOINT, 0, _ENDPOINTS_MAX), f"at most {_ENDPOINTS_MAX:,}"),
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
