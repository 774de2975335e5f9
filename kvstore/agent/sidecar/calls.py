"""Parses an application's upstream services and derives their variable names."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from kvstore.agent.config import BadConfig, MeshConfig, check_port
from kvstore.agent.envoy.spans import parse_collector
from kvstore.agent.sidecar.limits import CALLS_MAX
from kvstore.mesh.names import Scope, spell_host
from kvstore.model.names import Invalid, ServiceName

__all__ = ("Call", "check_mesh", "parse_calls")


class Call(NamedTuple):
    """An upstream service or external host."""

    host: str
    """The host as configured: `payment`, `payment.shop` or `api.example.com`."""
    port: int = 0
    """0 means all of the service's ports."""

    @property
    def word(self) -> str:
        """The prefix of its environment variables."""
        return re.sub(r"[^A-Z0-9]", "_", self.host.upper())

    def service(self, namespace: str) -> ServiceName | None:
        """Returns the registry service that the host resolves to from `namespace`, if any."""
        return spell_host(self.host, Scope(namespace)).service


def parse_calls(texts: Iterable[str]) -> tuple[Call, ...]:
    """Parses lists of upstreams such as `payment,cart` or `payment:9090`. Raises BadConfig."""
    found: dict[Call, None] = {}
    for text in (each.strip() for part in texts for each in part.split(",")):
        host, colon, port = text.partition(":")
        try:
            if spell_host(host, Scope()).is_pattern:
                raise Invalid(f"{text!r:.100} is not a single host")
        except Invalid as error:
            raise BadConfig(str(error)) from None
        if colon and not re.fullmatch(r"[0-9]{1,6}", port):
            raise BadConfig(
                f"invalid upstream {text!r:.100}: use a form like payment or payment:9090"
            )
        found[Call(host, check_port(int(port)) if colon else 0)] = None
    if len(found) > CALLS_MAX:
        raise BadConfig(f"too many upstreams: {len(found)} (maximum {CALLS_MAX})")
    return tuple(found)


def check_mesh(mesh: MeshConfig, ports: Mapping[str, int]) -> MeshConfig:
    """Validates sidecar settings against the application's ports and returns them. Raises
    BadConfig."""
    parse_calls(mesh.calls)
    if mesh.trace_to:
        parse_collector(mesh.trace_to)
    if not 0 <= mesh.trace_sample <= 100:
        raise BadConfig(
            f"the trace sampling percentage must be between 0 and 100, got {mesh.trace_sample:g}"
        )
    if unknown := mesh.ports.keys() - ports.keys():
        raise BadConfig(
            f"sidecar port {min(unknown)} does not match any application port: {', '.join(ports)}"
        )
    return mesh
