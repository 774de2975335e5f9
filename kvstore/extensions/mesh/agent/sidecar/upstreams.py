"""Parses an application's upstream services and derives their variable names."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from kvstore.agent.config import ConfigError, MeshConfig, check_port
from kvstore.extensions.mesh.agent.envoy.tracing import parse_collector
from kvstore.extensions.mesh.names import Scope, parse_host
from kvstore.model.fields import ServiceName
from kvstore.model.names import ValidationError

CALLS_MAX: Final = 128
"""Maximum number of upstreams with a dedicated address. This many fit in one transaction."""


class Upstream(NamedTuple):
    """An upstream service or external host."""

    host: str
    """The host as configured: `payment`, `payment.shop` or `api.example.com`."""
    port: int = 0
    """0 means all of the service's ports."""

    @property
    def variable_prefix(self) -> str:
        """The prefix of its environment variables."""
        return re.sub(r"[^A-Z0-9]", "_", self.host.upper())

    def service(self, namespace: str) -> ServiceName | None:
        """Returns the registry service that the host resolves to from `namespace`, if any."""
        return parse_host(self.host, Scope(namespace)).service


def parse_upstreams(values: Iterable[str]) -> tuple[Upstream, ...]:
    """Parses lists of upstreams such as `payment,cart` or `payment:9090`. Raises ConfigError."""
    upstreams: dict[Upstream, None] = {}
    for text in (each.strip() for part in values for each in part.split(",")):
        host, colon, port = text.partition(":")
        try:
            if parse_host(host, Scope()).is_pattern:
                raise ValidationError(f"{text!r:.100} is not a single host")
        except ValidationError as error:
            raise ConfigError(str(error)) from None
        if colon and not re.fullmatch(r"[0-9]{1,6}", port):
            raise ConfigError(
                f"invalid upstream {text!r:.100}: use a form like payment or payment:9090"
            )
        upstreams[Upstream(host, check_port(int(port)) if colon else 0)] = None
    if len(upstreams) > CALLS_MAX:
        raise ConfigError(f"too many upstreams: {len(upstreams)} (maximum {CALLS_MAX})")
    return tuple(upstreams)


def check_mesh(mesh: MeshConfig, ports: Mapping[str, int]) -> MeshConfig:
    """Validates sidecar settings against the application's ports and returns them. Raises
    ConfigError."""
    parse_upstreams(mesh.calls)
    if mesh.trace_to:
        parse_collector(mesh.trace_to)
    if not 0 <= mesh.trace_sample <= 100:
        raise ConfigError(
            f"the trace sampling percentage must be between 0 and 100, got {mesh.trace_sample:g}"
        )
    if unknown := mesh.ports.keys() - ports.keys():
        raise ConfigError(
            f"sidecar port {min(unknown)} does not match any application port: {', '.join(ports)}"
        )
    return mesh
