"""Asks Envoy about its state, over the socket of its administration."""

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
"""Gets a path and a method, and returns Envoy's answer. Raises OSError, HTTPException."""
_EDGE: Final = r"^(http\.edge.*\.downstream_rq|tcp\.edge.*\.downstream_cx)_(active|total)$"

_OTHERS: Final = {"name_regex": "(inbound|edge).*"}
"""The names of the settings for those who come from elsewhere."""
_TABLES: Final = {"resource": "dynamic_route_configs", **_OTHERS}
_LISTENERS: Final = {"resource": "dynamic_listeners", **_OTHERS}


class AdminError(Exception):
    """Envoy does not answer, or not as it should. The text is a sentence."""


class Requests(NamedTuple):
    """The number of requests. For unknown protocols, connections count instead."""

    active: int
    total: int


class Admin:
    """The administration of one Envoy, or of one program's part of it."""

    def __init__(
        self, path: Path, mark: str = "", ports: Iterable[int] = (), ask: Ask | None = None
    ) -> None:
        """`path` leads to its socket. Where several programs share the Envoy, `mark` stands before
        the names of what belongs to one of them, `ports` are its own, and `ask` asks for all."""
        self._path = path
        self._send = ask or partial(ask_envoy, path)
        self._mark = mark
        self._inbound = rf"inbound\|({'|'.join(map(str, ports)) or '[0-9]+'})"
        self._versions: list[str] = []
        """The versions of the settings from which `_rules` were read."""
        self._rules = InForce({}, {})

    async def is_ready(self) -> bool:
        """Whether Envoy has all that it needs to serve. Raises AdminError."""
        return (await self._ask("/ready")).startswith("LIVE")

    async def listening(self) -> set[str]:
        """Returns the addresses at which Envoy takes connections, such as `127.0.0.1:8080`. Raises
        AdminError."""
        return await self._read(_addresses, "/listeners", format="json")

    async def listener_errors(self) -> dict[str, str]:
        """Returns why Envoy rejected a listener in the last update, by listener name. Accepted
        listeners have an empty string. Raises AdminError."""
        mask = "name,error_state.details"
        return await self._read(_listener_errors, "/config_dump", **_LISTENERS, mask=mask)

    async def is_connected(self) -> bool:
        """Whether Envoy hears of changes. Raises AdminError."""
        return any((await self._numbers("^control_plane.connected_state$")).values())

    async def requests(self) -> Requests:
        """Counts the requests to the program, at this moment and since the start. Raises
        AdminError."""
        return await self._requests(rf"^http\.{self._inbound}\.downstream_rq_(active|total)$")

    async def requests_from_outside(self) -> Requests:
        """Counts the requests to a gateway. Raises AdminError."""
        return await self._requests(_EDGE)

    async def send_callers_away(self) -> None:
        """Has all answers ask for a new connection from now on. Raises AdminError."""
        await self._ask("/healthcheck/fail", "POST")

    async def reopen_logs(self) -> None:
        """Has access logs go on in the files that have their names now. Raises AdminError."""
        await self._ask("/reopen_logs", "POST")

    async def _requests(self, which: str) -> Requests:
        found = await self._numbers(which)
        active = sum(value for name, value in found.items() if name.endswith("active"))
        return Requests(active, sum(found.values()) - active)

    async def calls(self) -> dict[Callee, Calls]:
        """Returns what the program has called since Envoy's start. Raises AdminError."""
        stats = STATS.replace(r"^cluster\.", rf"^cluster\.{re.escape(self._mark)}")
        query = {"format": "json", "histogram_buckets": "cumulative", "filter": stats}
        return await self._read(read_stats, "/stats", **query)

    async def refuses_plaintext(self) -> bool:
        """Whether only callers with a certificate may connect to the program. Raises AdminError."""
        chains = await self._ways_in()
        return bool(chains) and "plain" not in chains

    async def knows_certificates(self) -> bool:
        """Whether callers with a certificate may connect to the program. Raises AdminError."""
        return "mutual-tls" in await self._ways_in()

    async def _ways_in(self) -> set[str]:
        # All programs ask in the same words, so that one answer will do.
        resource = {"resource": "dynamic_listeners", "name_regex": "inbound.*"}
        return await self._read(partial(_chains, self._inbound), "/config_dump", **resource)

    async def access_rules(self) -> InForce:
        """Returns the rules about those who come from elsewhere. Raises AdminError."""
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
        """Counts the connections that others, and the program, have to Envoy. Raises AdminError."""
        found = await self._numbers(r"^listener\..*\.downstream_cx_active$")
        return sum(value for name, value in found.items() if not name.startswith("listener.admin."))

    async def leave(self) -> None:
        """Has Envoy take no more connections, and ask for an end of those that it has. Raises
        AdminError."""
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
            raise AdminError(f"envoy does not answer: {problem}") from None


def _strange(path: str, error: Exception) -> AdminError:
    return AdminError(f"envoy answers {path} in words of its own: {error!r:.200}")


class _Connection(HTTPConnection):
    """A connection to a socket file."""

    def __init__(self, path: Path) -> None:
        super().__init__("envoy")  # HTTP needs the name of a host; this one means nothing
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(limits.ADMIN_S)
        self.sock.connect(str(self._path))


async def ask_envoy(at: Path, path: str, method: str) -> str:
    """Asks the administration at a socket. Raises OSError, HTTPException."""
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
        if (at := found.get("socket_address"))  # a listener may be a socket file, too
    }


def _listener_errors(dump: Any) -> dict[str, str]:
    return {
        each["name"]: each.get("error_state", {}).get("details", "")
        for each in dump.get("configs", ())
        if "name" in each  # Envoy repeats the error of a whole update without a name
    }


def _chains(names: str, told: Any) -> set[str]:
    """Returns the ways into the program, by the names that `kvstore.mesh.envoy.listeners` gives
    them. `names` fits those of its listeners."""
    return {
        chain["name"]
        for each in told.get("configs", ())
        if "active_state" in each and re.fullmatch(names, each["name"])
        for chain in each["active_state"]["listener"]["filter_chains"]
    }


def _numbers(told: Any) -> dict[str, int]:
    return {each["name"]: int(each["value"]) for each in told["stats"] if "name" in each}
