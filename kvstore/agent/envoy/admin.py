"""A client for Envoy's admin API on a Unix socket."""

from __future__ import annotations

import asyncio
import json
import re
import socket
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar
from urllib.parse import urlencode

from kvstore.agent.envoy import limits
from kvstore.agent.envoy.addresses import spelled
from kvstore.mesh.figures import STATS, Callee, Calls, read_stats
from kvstore.mesh.lasting import InForce

__all__ = ("Admin", "AdminError", "Ask", "Requests", "ask_envoy")

T = TypeVar("T")
Ask: TypeAlias = Callable[[str, str], Awaitable[str]]
"""Takes a path and a method and returns the response body. Raises OSError or HTTPException."""
_EDGE: Final = r"^(http\.edge.*\.downstream_rq|tcp\.edge.*\.downstream_cx)_(active|total)$"

_OTHERS: Final = {"name_regex": "(inbound|edge).*"}
"""Filter for the inbound and gateway resources in a config dump."""
_TABLES: Final = {"resource": "dynamic_route_configs", **_OTHERS}
_LISTENERS: Final = {"resource": "dynamic_listeners", **_OTHERS}


class AdminError(Exception):
    """An admin request failed or returned an unexpected response."""


class Requests(NamedTuple):
    """Request counts. For non-HTTP traffic, connections are counted instead."""

    active: int
    total: int


class Admin:
    """The admin API of an Envoy, or of one workload's share of it."""

    def __init__(
        self, path: Path, mark: str = "", ports: Iterable[int] = (), ask: Ask | None = None
    ) -> None:
        """`path` is the admin socket.

        For a shared Envoy, `mark` is the prefix of this workload's resource names, `ports` are its
        ports, and `ask` sends requests on behalf of all workloads.
        """
        self._path = path
        self._send = ask or partial(ask_envoy, path)
        self._mark = mark
        self._inbound = rf"inbound\|({'|'.join(map(str, ports)) or '[0-9]+'})"
        self._versions: list[str] = []
        """The configuration versions from which `_rules` was parsed."""
        self._rules = InForce({}, {})

    async def is_ready(self) -> bool:
        """Returns whether Envoy has finished initializing. Raises AdminError."""
        return (await self._ask("/ready")).startswith("LIVE")

    async def listening(self) -> set[str]:
        """Returns the addresses that Envoy listens on, such as `127.0.0.1:8080`. Raises
        AdminError."""
        return await self._read(_addresses, "/listeners", format="json")

    async def listener_errors(self) -> dict[str, str]:
        """Returns why Envoy rejected a listener in the last update, by listener name. Accepted
        listeners have an empty string. Raises AdminError."""
        mask = "name,error_state.details"
        return await self._read(_listener_errors, "/config_dump", **_LISTENERS, mask=mask)

    async def is_connected(self) -> bool:
        """Returns whether Envoy is connected to the control plane. Raises AdminError."""
        return any((await self._numbers("^control_plane.connected_state$")).values())

    async def requests(self) -> Requests:
        """Returns the active and total inbound requests. Raises AdminError."""
        return await self._requests(rf"^http\.{self._inbound}\.downstream_rq_(active|total)$")

    async def requests_from_outside(self) -> Requests:
        """Returns the active and total requests to a gateway. Raises AdminError."""
        return await self._requests(_EDGE)

    async def send_callers_away(self) -> None:
        """Fails Envoy's health check, so that responses make clients reconnect. Raises
        AdminError."""
        await self._ask("/healthcheck/fail", "POST")

    async def reopen_logs(self) -> None:
        """Reopens the access log files. Raises AdminError."""
        await self._ask("/reopen_logs", "POST")

    async def _requests(self, which: str) -> Requests:
        found = await self._numbers(which)
        active = sum(value for name, value in found.items() if name.endswith("active"))
        return Requests(active, sum(found.values()) - active)

    async def calls(self) -> dict[Callee, Calls]:
        """Returns cumulative outbound request statistics by destination. Raises AdminError."""
        stats = STATS.replace(r"^cluster\.", rf"^cluster\.{re.escape(self._mark)}")
        query = {"format": "json", "histogram_buckets": "cumulative", "filter": stats}
        return await self._read(read_stats, "/stats", **query)

    async def refuses_plaintext(self) -> bool:
        """Returns whether inbound connections require a client certificate. Raises AdminError."""
        chains = await self._ways_in()
        return bool(chains) and "plain" not in chains

    async def knows_certificates(self) -> bool:
        """Returns whether inbound connections may use mutual TLS. Raises AdminError."""
        return "mutual-tls" in await self._ways_in()

    async def _ways_in(self) -> set[str]:
        # The query is the same for all workloads, so that a shared Envoy can reuse one response.
        resource = {"resource": "dynamic_listeners", "name_regex": "inbound.*"}
        return await self._read(partial(_chains, self._inbound), "/config_dump", **resource)

    async def access_rules(self) -> InForce:
        """Returns the active authorization policies for inbound traffic. Raises AdminError."""
        versions = [
            await self._ask(f"/config_dump?{urlencode({**each, 'mask': mask})}")
            for each, mask in ((_TABLES, "version_info"), (_LISTENERS, "active_state.version_info"))
        ]
        if versions != self._versions:
            tables, listeners = [
                await self._read(dict, "/config_dump", **each) for each in (_TABLES, _LISTENERS)
            ]
            try:
                self._rules = InForce.of(tables, listeners)
            except (LookupError, TypeError, AttributeError) as error:
                raise _strange("/config_dump", error) from None
            self._versions = versions
        return self._rules

    async def connections(self) -> int:
        """Returns the number of active downstream connections, inbound and outbound. Raises
        AdminError."""
        found = await self._numbers(r"^listener\..*\.downstream_cx_active$")
        return sum(value for name, value in found.items() if not name.startswith("listener.admin."))

    async def leave(self) -> None:
        """Stops accepting connections and starts draining the existing ones. Raises AdminError."""
        await self.send_callers_away()
        await self._ask("/drain_listeners", "POST")

    async def _numbers(self, which: str) -> dict[str, int]:
        return await self._read(_numbers, "/stats", format="json", filter=which)

    async def _read(self, read: Callable[[Any], T], path: str, **query: str) -> T:
        text = await self._ask(f"{path}?{urlencode(query)}")
        try:
            return read(json.loads(text))
        except (ValueError, LookupError, TypeError) as error:
            raise _strange(path, error) from None

    async def _ask(self, path: str, method: str = "GET") -> str:
        try:
            answer = await self._send(path, method)
            return answer.replace(self._mark, "") if self._mark else answer
        except (OSError, HTTPException) as error:
            problem = getattr(error, "strerror", None) or str(error) or type(error).__name__
            raise AdminError(f"envoy is not responding: {problem}") from None


def _strange(path: str, error: Exception) -> AdminError:
    return AdminError(f"unexpected response from envoy for {path}: {error!r:.200}")


class _Connection(HTTPConnection):
    """An HTTP connection over a Unix socket."""

    def __init__(self, path: Path) -> None:
        super().__init__("envoy")  # placeholder; HTTP requires a host name
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(limits.ADMIN_S)
        self.sock.connect(str(self._path))


async def ask_envoy(at: Path, path: str, method: str) -> str:
    """Sends a request to the admin socket `at`. Raises OSError or HTTPException."""
    return await asyncio.to_thread(_request, at, path, method)


def _request(at: Path, path: str, method: str) -> str:
    connection = _Connection(at)
    try:
        connection.request(method, path)
        return connection.getresponse().read().decode()
    finally:
        connection.close()


def _addresses(told: Any) -> set[str]:
    return {
        spelled(at["address"], at["port_value"])
        for each in told.get("listener_statuses", ())
        for found in (each["local_address"], *each.get("additional_local_addresses", ()))
        if (at := found.get("socket_address"))  # skip Unix socket listeners
    }


def _listener_errors(dump: Any) -> dict[str, str]:
    return {
        each["name"]: each.get("error_state", {}).get("details", "")
        for each in dump.get("configs", ())
        if "name" in each  # Envoy repeats the error of a whole update without a name
    }


def _chains(names: str, told: Any) -> set[str]:
    """Returns the filter chain names (see `kvstore.mesh.envoy.listeners`) of the listeners that
    match the regex `names`."""
    return {
        chain["name"]
        for each in told.get("configs", ())
        if "active_state" in each and re.fullmatch(names, each["name"])
        for chain in each["active_state"]["listener"]["filter_chains"]
    }


def _numbers(told: Any) -> dict[str, int]:
    return {each["name"]: int(each["value"]) for each in told["stats"] if "name" in each}
