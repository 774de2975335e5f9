"""Parses and validates the ports that a transparent sidecar leaves open. Performs no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable

from kvstore.agent.config import ConfigError, OpenPort, check_port


def parse_excluded_ports(values: Iterable[str]) -> tuple[OpenPort, ...]:
    """Parses lists such as `9090,53/udp`. Raises ConfigError."""
    ports = []
    for text in _items(values):
        match = re.fullmatch(r"([0-9]{1,6})(?:/(tcp|udp))?", text)
        if not match:
            raise ConfigError(
                f"invalid port {text!r:.80}: use PORT or PORT/udp, such as 9090,53/udp"
            )
        ports.append(OpenPort(check_port(int(match[1])), match[2] or "tcp"))
    return tuple(dict.fromkeys(ports))


def parse_host_ports(values: Iterable[str]) -> tuple[int, ...]:
    """Parses lists such as `5432,6379`, or `none`. Raises ConfigError."""
    items = _items(values)
    if items == ["none"]:
        return ()
    for text in items:
        if not re.fullmatch(r"[0-9]{1,6}", text):
            raise ConfigError(
                f"invalid port {text!r:.80}: use TCP ports such as 5432,6379, or none"
            )
    return tuple(dict.fromkeys(check_port(int(each)) for each in items))


def _items(values: Iterable[str]) -> list[str]:
    return [each.strip() for text in values for each in text.split(",")]
