"""Values that several kinds of documents share. Durations are milliseconds, and 0 means "none"."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple, TypeAlias

from kvstore.model.limits import SERVICES_KEPT

__all__ = (
    "CREDENTIALS_LABEL",
    "EVERYBODY",
    "EVERY_MILLIONTH",
    "GATEWAY_LABELS",
    "GATEWAY_NAME",
    "Labels",
    "Match",
    "Protocol",
    "ServicePort",
    "TLS_MODE",
    "TextMatch",
    "USUAL_PORTS",
    "fits",
    "fitting_labels",
    "is_visible",
    "protocol_of",
    "usual_ports",
)

Labels: TypeAlias = Mapping[str, str]
"""The labels of an instance or a proxy, or the labels that a document selects."""

TLS_MODE: Final = ("security.istio.io/tlsMode", "istio")
"""An instance that proves its identity to callers has this in its metadata."""
CREDENTIALS_LABEL: Final = ("credentials", "true")
"""A gateway that has certificates by their `credentialName` has this in its metadata."""
GATEWAY_LABELS: Final = {"istio": "ingressgateway"}
"""All gateways have these labels. Documents that were written for Istio select them like this."""
GATEWAY_NAME: Final = "gateway.networking.k8s.io/gateway-name"
"""In the selector of an access rule, this label means whoever serves a Gateway of the Gateway API.
"""
USUAL_PORTS: Final = "usual-ports"
"""An instance behind a sidecar has this in its metadata, as `main=8080 grpc=9090`: the ports by
which callers and policies know it. It is registered with the ports of its sidecar."""

EVERY_MILLIONTH: Final = 1_000_000
"""All of them, if a share is counted in millionths: 12.5 % are 125,000."""

EVERYBODY: Final = ("*",)
"""The namespaces that see a document which names none."""


def fits(wanted: Labels, labels: Labels) -> bool:
    """Whether `labels` contain all labels that are wanted. If none are wanted, everybody fits."""
    return all(
        labels.get(name) == value or (name == "app" and _is_istios(value, labels))
        for name, value in wanted.items()
    )


def fitting_labels(labels: Labels) -> set[tuple[str, str]]:
    """Returns every name and value that `fits` finds in these labels."""
    role = labels.get("istio")
    return {*labels.items(), *([] if role is None else [("app", f"istio-{role}")])}


def _is_istios(app: str, labels: Labels) -> bool:
    """Whether an instance is a gateway that Istio would call by this label. Istio's gateways have
    `app: istio-ingressgateway` beside `istio: ingressgateway`, and documents select them by either.
    """
    role = labels.get("istio")
    return role is not None and app == f"istio-{role}"


def is_visible(export_to: tuple[str, ...], namespace: str) -> bool:
    """Whether callers in a namespace see a document with this `export_to`."""
    return "*" in export_to or namespace in export_to


class Match(StrEnum):
    """The ways to compare a text."""

    EXACT = "exact"
    PREFIX = "prefix"
    PATH = "path"
    """A path and everything below it: `/api` fits `/api/x`, and not `/apix`."""
    SUFFIX = "suffix"
    """Only access rules use this."""
    REGEX = "regex"
    """The syntax is that of RE2. The whole text has to match."""
    TEMPLATE = "template"
    """A path with `{*}` for one part and `{**}` for any number. Only access rules use this."""
    PRESENT = "present"
    """Any text. In access rules it must not be empty."""


class TextMatch(NamedTuple):
    """A condition for a text. Upper and lower case differ."""

    how: Match
    text: str = ""


class Protocol(StrEnum):
    """The protocol that a port speaks."""

    HTTP = "HTTP"
    HTTP2 = "HTTP2"
    GRPC = "GRPC"
    GRPC_WEB = "GRPC-WEB"
    """The program speaks gRPC, and proxies translate what browsers send."""
    HTTPS = "HTTPS"
    """The program encrypts it itself, so only the name in its handshake can be seen."""
    TLS = "TLS"
    """The same as HTTPS here."""
    TCP = "TCP"
    """Nobody looks at the contents. This includes the protocols of MongoDB, MySQL and Redis."""
    UDP = "UDP"
    """The mesh does not carry it."""

    @property
    def is_http(self) -> bool:
        """Whether requests can be seen, so that HTTP routes count."""
        return self in (Protocol.HTTP, Protocol.HTTP2, Protocol.GRPC, Protocol.GRPC_WEB)

    @property
    def is_http2(self) -> bool:
        """Whether it is HTTP/2 from the first byte on."""
        return self in (Protocol.HTTP2, Protocol.GRPC, Protocol.GRPC_WEB)

    @property
    def is_encrypted(self) -> bool:
        """Whether the program does TLS itself."""
        return self in (Protocol.HTTPS, Protocol.TLS)


_BY_NAME: Final = {
    **{each.lower(): each for each in Protocol},
    **dict.fromkeys(("mongo", "mysql", "redis"), Protocol.TCP),
}


@lru_cache(maxsize=SERVICES_KEPT)
def protocol_of(name: str) -> Protocol:
    """Returns the protocol of a port of which only the name is known: `grpc-web`, `tcp-admin`,
    `main`."""
    for length in (2, 1):
        found = _BY_NAME.get("-".join(name.lower().split("-")[:length]))
        if found:
            return found
    return Protocol.HTTP


class ServicePort(NamedTuple):
    """A port of a service, as callers know it."""

    number: int
    name: str = ""
    protocol: Protocol = Protocol.HTTP
    target: int | str = 0
    """The port at which instances listen: a number, or the name of one of their ports; 0 means the
    same number."""
    is_explicit: bool = False
    """Whether a field of the resource sets the protocol. Otherwise it follows from the name."""


def usual_ports(ports: Mapping[str, int], metadata: Labels) -> Mapping[str, int]:
    """Returns the ports of an instance as callers know them, by name. The first is the main one."""
    told = metadata.get(USUAL_PORTS)
    if not told:
        return ports
    known = _numbers(told)
    return {name: known.get(name, port) for name, port in ports.items()}


@lru_cache(maxsize=SERVICES_KEPT)
def _numbers(told: str) -> Mapping[str, int]:
    pairs = (each.partition("=") for each in told.split())
    return {name: int(port) for name, _, port in pairs if port.isascii() and port.isdigit()}
