"""Parses Docker's container inspection data. Performs no I/O."""

from __future__ import annotations

import math
import re
import signal
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from ipaddress import ip_address
from typing import Any, Final

from kvstore.model.checks.thresholds import CheckStatus

PREFIX: Final = "kvstore."
"""Prefix of the labels that the agent reads."""

_STOP_TIMEOUT_S: Final = 10
"""Docker's default."""
_WILDCARD_ADDRESSES: Final = ("", "0.0.0.0", "::")
_HEALTH_STATUSES: Final = {
    "starting": CheckStatus.STARTING,
    "healthy": CheckStatus.UP,
    "unhealthy": CheckStatus.DOWN,
}
_PORTS: Final = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/.*)?")
_REAL_TIME: Final = re.compile(r"RTM(IN\+|AX-)([0-9]{1,2})")


@dataclass(frozen=True, slots=True, kw_only=True)
class Container:
    """The container attributes that the agent uses."""

    id: str
    name: str
    labels: Mapping[str, str]
    """Only the labels that start with `PREFIX`."""
    running: bool
    pid: int
    """The main process in the engine's PID namespace, or 0."""
    started_ms: int
    """Unix time of the last start, which distinguishes runs of the container."""
    exit_code: int
    """Exit code of the last run."""
    health: CheckStatus | None
    """Result of the container's own health check, DOWN if it is paused, or None if unknown."""
    health_output: str
    stop_signal: int
    """The signal that the engine sends to stop the container."""
    stop_timeout_s: float
    """Time between the stop signal and SIGKILL, unless `docker stop` overrides it."""
    uses_host_network: bool
    exposed: tuple[int, ...]
    """All ports exposed by the image or on the command line."""
    published: Mapping[int, tuple[str, int]]
    """Container port → externally reachable host address and port. An empty address means all host
    addresses."""
    networks: Mapping[str, str]
    """Network name → the container's address on that network."""
    network_owner: str = ""
    """The container whose network this one joined (`--network container:ID`), if any."""

    def in_network_of(self, owner: Container) -> Container:
        """Returns this container with the addresses and ports of its network's owner."""
        # An owner that restarts gets a new network, and leaves this container in the previous one.
        if not owner.running or owner.started_ms > self.started_ms:
            return replace(self, network_owner=owner.id, uses_host_network=owner.uses_host_network)
        return replace(
            self,
            network_owner=owner.id,
            uses_host_network=owner.uses_host_network,
            exposed=self.exposed or owner.exposed,
            published=owner.published,
            networks=owner.networks,
        )


def read_container(data: Mapping[str, Any]) -> Container:
    """Parses the response to `GET /containers/ID/json`. Raises KeyError or similar if it is
    malformed."""
    state, config = data["State"], data["Config"]
    labels = config.get("Labels") or {}
    network = data.get("NetworkSettings") or {}
    ports = network.get("Ports") or {}
    health = state.get("Health") or {}
    log = health.get("Log") or [{}]
    paused = bool(state.get("Paused"))
    mode, _, owner = ((data.get("HostConfig") or {}).get("NetworkMode") or "").partition(":")
    return Container(
        id=data["Id"],
        name=data["Name"].removeprefix("/"),
        labels={name: text for name, text in labels.items() if name.startswith(PREFIX)},
        # Docker reports a container as running while it waits to be restarted after a crash.
        running=bool(state["Running"]) and not state.get("Restarting"),
        pid=int(state.get("Pid") or 0),
        started_ms=round(datetime.fromisoformat(state["StartedAt"]).timestamp() * 1000),
        exit_code=state.get("ExitCode", 0),
        health=CheckStatus.DOWN if paused else _HEALTH_STATUSES.get(health.get("Status", "")),
        health_output="paused" if paused else str(log[-1].get("Output", "")),
        stop_signal=signal_number(config.get("StopSignal") or "") or signal.SIGTERM,
        stop_timeout_s=_stop_timeout_s(config.get("StopTimeout")),
        uses_host_network=mode == "host",
        network_owner=owner if mode == "container" else "",
        exposed=_exposed((*(config.get("ExposedPorts") or ()), *ports)),
        published=_published(ports),
        networks={
            name: address
            for name, each in (network.get("Networks") or {}).items()
            if (address := each.get("IPAddress") or each.get("GlobalIPv6Address"))
        },
    )


def _stop_timeout_s(value: int | None) -> float:
    if value is None:
        return _STOP_TIMEOUT_S
    return value if value >= 0 else math.inf


def _exposed(ports: tuple[str, ...]) -> tuple[int, ...]:
    """Returns the unique port numbers of entries such as `80/tcp` and `9091-9092/tcp`."""
    numbers: list[int] = []
    for each in sorted(map(_port_range, ports), key=lambda each: each.start):
        numbers += range(max(each.start, numbers[-1] + 1 if numbers else 0), each.stop)
    return tuple(numbers)


def _port_range(text: str) -> range:
    """Parses a port or a range of ports, with an optional protocol. Raises ValueError."""
    match = _PORTS.fullmatch(text)
    if match is None:
        raise ValueError(f"invalid port {text!r:.40}")
    return range(int(match[1]), int(match[2] or match[1]) + 1)


def _published(ports: Mapping[str, Any]) -> dict[int, tuple[str, int]]:
    """Returns the published ports, except those bound to loopback."""
    published: dict[int, tuple[str, int]] = {}
    for port in sorted(ports, key=lambda each: (not each.endswith("/tcp"), each)):
        for binding in ports[port] or ():
            address = binding.get("HostIp") or ""
            if address in _WILDCARD_ADDRESSES:
                address = ""
            elif ip_address(address).is_loopback:
                continue
            if not binding["HostPort"]:  # not assigned yet
                continue
            pairs = zip(_port_range(port), _port_range(binding["HostPort"]), strict=False)
            for inside, outside in pairs:
                published.setdefault(inside, (address, outside))
    return published


def signal_number(text: str) -> int:
    """Parses `15`, `TERM`, `SIGTERM` or `SIGRTMIN+3`. Returns 0 for an unknown signal."""
    name = text.upper().removeprefix("SIG")
    if name.isdecimal():
        return int(name)
    if match := _REAL_TIME.fullmatch(name):
        distance = int(match[2])
        return signal.SIGRTMIN + distance if match[1] == "IN+" else signal.SIGRTMAX - distance
    signals = signal.Signals.__members__
    return int(signals.get(f"SIG{name}", 0))
