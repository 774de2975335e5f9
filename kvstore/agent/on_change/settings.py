"""The settings of `service on-change`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from kvstore.agent.config import BadConfig, check_label
from kvstore.agent.on_change import limits
from kvstore.client.registry.values import HEALTHY, Selection, ServiceName

__all__ = ("Named", "Settings", "parse_services")


class Named(NamedTuple):
    """A service and its spelling on the command line."""

    text: str
    """`payment`, or `payment.shop` for another namespace."""
    service: ServiceName

    @property
    def word(self) -> str:
        """The prefix of its environment variables, the same as with a sidecar."""
        return re.sub(r"[^A-Z0-9]", "_", self.text.upper())


class Settings(NamedTuple):
    """All settings of one run."""

    services: tuple[Named, ...]
    command: tuple[str, ...] = ()
    templates: tuple[tuple[Path, Path | None], ...] = ()
    """Pairs of template and output file. None means standard output."""
    selection: Selection = HEALTHY
    quiet_s: float = limits.QUIET_S
    max_wait_s: float = limits.WAIT_MAX_S
    once: bool = False


def parse_services(texts: Iterable[str], namespace: str) -> tuple[Named, ...]:
    """Parses `SERVICE[.NAMESPACE]` arguments, with `namespace` as the default. Raises BadConfig."""
    found: dict[ServiceName, Named] = {}
    for text in texts:
        name, _, of = text.partition(".")
        service = ServiceName(check_label(of or namespace), check_label(name))
        found.setdefault(service, Named(text, service))
    if len(found) > limits.SERVICES_MAX:
        raise BadConfig(f"too many services: {len(found)} (maximum {limits.SERVICES_MAX})")
    return tuple(found.values())
