"""Types shared by several resource kinds. Durations are in milliseconds, and 0 means none."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple

from kvstore.model.limits import SERVICE_NAME_CACHE_SIZE

type Labels = Mapping[str, str]
"""The labels of an instance or proxy, or a label selector."""

TLS_MODE: Final = ("security.istio.io/tlsMode", "istio")
"""The metadata entry of an instance that accepts mutual TLS."""
CREDENTIALS_LABEL: Final = ("credentials", "true")
"""The metadata entry of a gateway that can resolve a `credentialName`."""
GATEWAY_SERVICE: Final = "gateway"
"""The service name under which gateways register."""
GATEWAY_LABELS: Final = {"istio": "ingressgateway"}
"""Labels that every gateway has, so that resources written for Istio select it."""
GATEWAY_NAME: Final = "gateway.networking.k8s.io/gateway-name"
"""In a policy's selector, this label selects the proxies that serve a Gateway API Gateway."""
APP_PORTS_KEY: Final = "usual-ports"
"""Metadata key for the application ports of an instance behind a sidecar, such as `main=8080
grpc=9090`. Callers and policies use these ports; the instance is registered with its sidecar's
ports."""

SCHEME_PORTS: Final = {"http": 80, "https": 443}
"""The default port of each URL scheme."""
ONE_MILLION: Final = 1_000_000
"""100% in parts per million. For example, 12.5% is 125,000."""

ALL_NAMESPACES: Final = ("*",)
"""The default `exportTo`: all namespaces."""


def matches_labels(selector: Labels, labels: Labels) -> bool:
    """Returns whether `labels` match a selector. An empty selector matches everything."""
    return all(
        labels.get(name) == value or (name == "app" and _is_istio_gateway_app(value, labels))
        for name, value in selector.items()
    )


def matchable_labels(labels: Labels) -> set[tuple[str, str]]:
    """Returns every label pair that `matches_labels` accepts for these labels."""
    role = labels.get("istio")
    return {*labels.items(), *([] if role is None else [("app", f"istio-{role}")])}


def _is_istio_gateway_app(app: str, labels: Labels) -> bool:
    """Returns whether Istio would give this gateway the `app` label. Istio's gateways have both
    `app: istio-ingressgateway` and `istio: ingressgateway`, and resources select on either."""
    role = labels.get("istio")
    return role is not None and app == f"istio-{role}"


def is_visible(export_to: tuple[str, ...], namespace: str) -> bool:
    """Returns whether a resource with this `export_to` is visible in a namespace."""
    return "*" in export_to or namespace in export_to


class Match(StrEnum):
    """The type of a string match."""

    EXACT = "exact"
    PREFIX = "prefix"
    PATH = "path"
    """A path prefix by segment: `/api` matches `/api/x` but not `/apix`."""
    SUFFIX = "suffix"
    """Used only in authorization policies."""
    REGEX = "regex"
    """An RE2 expression that must match the whole string."""
    TEMPLATE = "template"
    """A path with `{*}` for one segment and `{**}` for any number. Used only in authorization
    policies."""
    PRESENT = "present"
    """Any string. In authorization policies, any non-empty string."""


_REGEXES: Final = {
    Match.PREFIX: "{}.*",
    Match.PATH: "{}(/.*)?",
    Match.SUFFIX: ".*{}",
    Match.PRESENT: ".*",
}


class StringMatch(NamedTuple):
    """A case-sensitive string matcher."""

    how: Match
    text: str = ""

    @property
    def regex(self) -> str:
        """The equivalent RE2 expression."""
        text = self.text if self.how is Match.REGEX else re.escape(self.text)
        if self.how is Match.TEMPLATE:
            return text.replace(r"\{\*\}", "[^/]+").replace(r"\{\*\*\}", ".*")
        return _REGEXES.get(self.how, "{}").format(text)


def is_match(regex: str, value: str) -> bool:
    """Whether a whole value matches an RE2 expression."""
    import re2  # imported lazily: most resources need none

    return re2.fullmatch(f"(?s){regex}", value) is not None


type Truth = bool | None
"""The result of a condition, or None if it is unknown."""


def all_true(truths: Iterable[Truth]) -> Truth:
    """Returns the conjunction in three-valued logic."""
    found = list(truths)
    return False if False in found else None if None in found else True


def any_true(truths: Iterable[Truth]) -> Truth:
    """Returns the disjunction in three-valued logic."""
    found = list(truths)
    return True if True in found else None if None in found else False


class Protocol(StrEnum):
    """The application protocol of a port."""

    HTTP = "HTTP"
    HTTP2 = "HTTP2"
    GRPC = "GRPC"
    GRPC_WEB = "GRPC-WEB"
    """The application serves gRPC, and proxies translate gRPC-Web requests."""
    HTTPS = "HTTPS"
    """The application handles TLS, so only the SNI is visible."""
    TLS = "TLS"
    """Treated like HTTPS."""
    TCP = "TCP"
    """Opaque traffic, including the MongoDB, MySQL and Redis protocols."""
    UDP = "UDP"
    """Not proxied by the mesh."""

    @property
    def is_http(self) -> bool:
        """Whether proxies can parse requests, so that HTTP routes apply."""
        return self in (Protocol.HTTP, Protocol.HTTP2, Protocol.GRPC, Protocol.GRPC_WEB)

    @property
    def is_http2(self) -> bool:
        """Whether it uses HTTP/2 with prior knowledge."""
        return self in (Protocol.HTTP2, Protocol.GRPC, Protocol.GRPC_WEB)

    @property
    def is_encrypted(self) -> bool:
        """Whether the application handles TLS itself."""
        return self in (Protocol.HTTPS, Protocol.TLS)


_BY_NAME: Final = {
    **{each.lower(): each for each in Protocol},
    **dict.fromkeys(("mongo", "mysql", "redis"), Protocol.TCP),
}


@lru_cache(maxsize=SERVICE_NAME_CACHE_SIZE)
def protocol_of(name: str) -> Protocol:
    """Infers the protocol from a port name such as `grpc-web`, `tcp-admin` or `main`.

    Cached, because many services use the same few names.
    """
    for length in (2, 1):
        found = _BY_NAME.get("-".join(name.lower().split("-")[:length]))
        if found:
            return found
    return Protocol.HTTP


class ServicePort(NamedTuple):
    """A service port, as callers address it."""

    number: int
    name: str = ""
    protocol: Protocol = Protocol.HTTP
    target: int | str = 0
    """The number or name of the instances' port. 0 means the same number."""
    is_explicit: bool = False
    """Whether a field of the resource sets the protocol. Otherwise it is inferred from the name."""


def application_ports(ports: Mapping[str, int], metadata: Labels) -> Mapping[str, int]:
    """Returns an instance's ports by name, as callers address them. The first is the main port."""
    encoded = metadata.get(APP_PORTS_KEY)
    if not encoded:
        return ports
    numbers = _numbers(encoded)
    return {name: numbers.get(name, port) for name, port in ports.items()}


@lru_cache(maxsize=SERVICE_NAME_CACHE_SIZE)
def _numbers(encoded: str) -> Mapping[str, int]:
    """Parses the application ports. Cached, because a service's instances have the same ports."""
    pairs = (each.partition("=") for each in encoded.split())
    return {name: int(port) for name, _, port in pairs if port.isascii() and port.isdigit()}
