"""The settings of `service on-change`."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.agent.config import ConfigError, check_label
from kvstore.agent.limits import DEFAULT_STOP_TIMEOUT_S
from kvstore.client.registry.values import HEALTHY, Selection, ServiceName

DEBOUNCE_S: Final = 1.0
WAIT_MAX_S: Final = 5.0
"""Maximum debounce delay for a service that keeps changing."""
EXEC_TIMEOUT_S: Final = 30.0
"""Default time after which the command is stopped, because later changes wait for it."""
GRACE_S: Final = 5.0
"""Time between SIGTERM and SIGKILL for a command that has timed out, and for descendants."""
SERVICES_MAX: Final = 100
"""Maximum number of services. Each needs its own watch."""
TEMPLATES_MAX: Final = 100


class ServiceArgument(NamedTuple):
    """A service and its spelling on the command line."""

    text: str
    """`payment`, or `payment.shop` for another namespace."""
    service: ServiceName

    @property
    def variable_prefix(self) -> str:
        """The prefix of its environment variables, the same as with a sidecar."""
        return re.sub(r"[^A-Z0-9]", "_", self.text.upper())


class EnvironmentSettings(NamedTuple):
    """Selects the keys that become the program's environment variables."""

    prefixes: tuple[bytes, ...] = ()
    """Key prefixes, each with a final slash."""
    name_prefix: str = ""
    allowed: frozenset[str] = frozenset()
    """The protected variables that keys may set."""
    excluded: tuple[str, ...] = ()
    """Shell patterns for the variables to omit."""


class Settings(NamedTuple):
    """All settings of one run."""

    services: tuple[ServiceArgument, ...]
    command: tuple[str, ...] = ()
    templates: tuple[tuple[Path, Path | None], ...] = ()
    """Pairs of template and output file. None means standard output."""
    selection: Selection = HEALTHY
    debounce_s: float = DEBOUNCE_S
    max_wait_s: float = WAIT_MAX_S
    once: bool = False
    exec_timeout_s: float = EXEC_TIMEOUT_S
    """The time limit for each run of the command, or 0 for none."""
    supervises: bool = False
    """Whether the command is a program that keeps running."""
    environment: EnvironmentSettings = EnvironmentSettings()
    reload_signal: signal.Signals | None = None
    """The signal that the program gets when an output changes, or None to restart it."""
    stop_signal: signal.Signals = signal.SIGTERM
    """The signal that stops the program for a restart."""
    stop_timeout_s: float = DEFAULT_STOP_TIMEOUT_S


def parse_services(arguments: Iterable[str], namespace: str) -> tuple[ServiceArgument, ...]:
    """Parses `SERVICE[.NAMESPACE]` arguments, with `namespace` as the default. Raises
    ConfigError."""
    services: dict[ServiceName, ServiceArgument] = {}
    for text in arguments:
        name, _, of = text.partition(".")
        service = ServiceName(check_label(of or namespace), check_label(name))
        services.setdefault(service, ServiceArgument(text, service))
    if len(services) > SERVICES_MAX:
        raise ConfigError(f"too many services: {len(services)} (maximum {SERVICES_MAX})")
    return tuple(services.values())
