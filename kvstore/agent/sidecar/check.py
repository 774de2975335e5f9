"""Detects whether an application is reachable without going through its sidecar.

An application that listens on all addresses can be reached without encryption or authorization,
which is logged once. Under STRICT mutual TLS, such an application is rejected at startup, or marked
DEGRADED if the policy is applied while it runs.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvstore.agent.config import ServiceConfig
from kvstore.agent.envoy.check import FINE, EnvoyCheck, State
from kvstore.agent.envoy.fronted import Fronted
from kvstore.agent.registration import Refused
from kvstore.agent.sidecar.environment import LOOPBACK
from kvstore.model.checks.tally import Standing

__all__ = ("SidecarCheck", "listening_at", "read_listening")

_LOG = logging.getLogger(__name__)
_STARTING: Final = State(Standing.STARTING, "the application is not listening yet")


class SidecarCheck(EnvoyCheck):
    """The health monitor of one sidecar."""

    def __init__(self, config: ServiceConfig, proxy: Fronted, *, is_enclosed: bool = False) -> None:
        """`config` has the application's own ports. With `is_enclosed`, the sidecar cannot be
        bypassed."""
        super().__init__(proxy, f"sidecar of {config.service}")
        self._config = config
        self._is_enclosed = is_enclosed
        self._has_warned = False

    async def look_further(self) -> State:
        """Checks that the sidecar cannot be bypassed, if the policy requires mutual TLS."""
        is_strict = await self._proxy.admin.refuses_plaintext()
        if is_strict and self._proxy.no_identity:
            return self._refuse(
                Standing.DOWN, f"there is no certificate: {self._proxy.no_identity}"
            )
        if self._is_enclosed:
            return FINE
        listens, outside = await asyncio.to_thread(self._program_listens)
        if outside and is_strict:
            return self._refuse(
                Standing.DEGRADED,
                f"the application listens on {outside}, bypassing its sidecar; bind it to "
                f"{LOOPBACK} only, as given in the HOST variable",
            )
        if outside and not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                "%s is reachable at %s, bypassing its sidecar's encryption and authorization; "
                "bind it to %s only, as given in the HOST variable",
                self._config.service,
                outside,
                LOOPBACK,
            )
        return _STARTING if is_strict and not (listens or self.was_up) else FINE

    def _refuse(self, standing: Standing, why: str) -> State:
        """Reports a policy violation. Raises Refused if the application has never been UP."""
        text = f"mutual TLS is required (STRICT), but {why}"
        if not self.was_up:
            raise Refused(f"cannot register {self._config.service}: {text}")
        return State(standing, text)

    def _program_listens(self) -> tuple[bool, str]:
        """Returns whether the application is listening, and its non-loopback addresses."""
        found = [
            (address, port)
            for port in self._config.ports.values()
            for address in listening_at(port)
        ]
        outside = [
            f"{address}:{port}"
            for address, port in found
            if not ipaddress.ip_address(address).is_loopback
        ]
        return bool(found), ", ".join(outside)


_TABLES: Final = ("tcp", "tcp6")
_LISTEN: Final = "0A"


def listening_at(port: int, whose: str = "self") -> list[str]:
    """Returns the addresses on which a port is listening. `0.0.0.0` and `::` mean all.

    `whose` is the /proc entry that selects the network namespace, such as `thread-self`.
    """
    found: list[str] = []
    for table in _TABLES:
        try:
            with Path(f"/proc/{whose}/net/{table}").open() as lines:
                found += (ip for ip, number in read_listening(lines) if number == port)
        except FileNotFoundError:
            continue  # not Linux, or IPv6 is disabled
    return found


def read_listening(lines: Iterator[str]) -> Iterator[tuple[str, int]]:
    """Yields the address and port of each listening socket.

    The kernel lists these first, so the potentially many connections are never read.
    """
    next(lines, None)
    for line in lines:
        _, place, _, state, *_ = line.split()
        if state != _LISTEN:
            return
        ip, _, port = place.partition(":")
        yield _address(ip), int(port, 16)


def _address(text: str) -> str:
    """Parses an address, which the kernel prints as 32-bit words in host byte order."""
    packed = bytes.fromhex(text)
    words = struct.unpack(f"={len(packed) // 4}I", packed)
    found = ipaddress.ip_address(struct.pack(f">{len(words)}I", *words))
    mapped = getattr(found, "ipv4_mapped", None)
    return str(mapped or found)
