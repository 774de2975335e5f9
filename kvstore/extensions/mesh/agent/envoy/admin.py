"""A client for Envoy's admin API on a Unix socket."""

from __future__ import annotations

import asyncio
import json
import re
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import closing
from datetime import datetime
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.addresses import format_address
from kvstore.extensions.mesh.policy.reauthorization import ActiveRules
from kvstore.extensions.mesh.traffic_stats import STATS, Callee, RequestStats, read_stats

type SendRequest = Callable[[str, str], Awaitable[str]]
"""Takes a path and a method and returns the response body. Raises OSError or HTTPException."""
_EDGE: Final = r"^(http\.edge.*\.downstream_rq|tcp\.edge.*\.downstream_cx)_(active|total)$"

_INBOUND_FILTER: Final = {"name_regex": "(inbound|edge).*"}
"""Filter for the inbound and gateway resources in a config dump."""
_TABLES: Final = {"resource": "dynamic_route_configs", **_INBOUND_FILTER}
_LISTENERS: Final = {"resource": "dynamic_listeners", **_INBOUND_FILTER}
_REQUEST_CHECKS: Final = ("tokens", "authorizers")
"""Name prefixes of the HTTP filters that verify tokens and call CUSTOM providers (see
`kvstore.extensions.mesh.envoy.request_rules`)."""


class AdminError(Exception):
    """An admin request failed or returned an unexpected response."""


class Requests(NamedTuple):
    """Request counts. For non-HTTP traffic, connections are counted instead."""

    active: int
    total: int


class Admin:
    """The admin API of an Envoy, or of one workload's share of it."""

    def __init__(
        self,
        path: Path,
        name_prefix: str = "",
        ports: Iterable[int] = (),
        send: SendRequest | None = None,
    ) -> None:
        """`path` is the admin socket.

        For a shared Envoy, `name_prefix` is the prefix of this workload's resource names, `ports`
        are its ports, and `send` sends requests on behalf of all workloads.
        """
        self._send = send or partial(admin_request, path)
        self._name_prefix = name_prefix
        self._inbound = rf"inbound\|({'|'.join(map(str, ports)) or '[0-9]+'})"
        self._versions: list[str] = []
        """The configuration versions from which `_rules` was parsed."""
        self._rules = ActiveRules({}, {})

    async def is_ready(self) -> bool:
        """Returns whether Envoy has finished initializing. Raises AdminError."""
        return (await self._call("/ready")).startswith("LIVE")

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

    async def gateway_requests(self) -> Requests:
        """Returns the active and total requests to a gateway. Raises AdminError."""
        return await self._requests(_EDGE)

    async def ports_with_protocol_errors(self) -> set[int]:
        """Returns the inbound ports that have received invalid HTTP. Raises AdminError."""
        # The query is the same for all workloads, so that a shared Envoy can reuse one response.
        pattern = r"^http\.inbound\|([0-9]+)\.downstream_cx_protocol_error$"
        counted = (name for name, count in (await self._numbers(pattern)).items() if count)
        return {int(match[1]) for name in counted if (match := re.match(pattern, name))}

    async def fail_health_check(self) -> None:
        """Fails Envoy's health check, so that responses make clients reconnect. Raises
        AdminError."""
        await self._call("/healthcheck/fail", "POST")

    async def reopen_logs(self) -> None:
        """Reopens the access log files. Raises AdminError."""
        await self._call("/reopen_logs", "POST")

    async def _requests(self, pattern: str) -> Requests:
        values = await self._numbers(pattern)
        active = sum(value for name, value in values.items() if name.endswith("active"))
        return Requests(active, sum(values.values()) - active)

    async def calls(self) -> dict[Callee, RequestStats]:
        """Returns cumulative outbound request statistics by destination. Raises AdminError."""
        stats = STATS.replace(r"^cluster\.", rf"^cluster\.{re.escape(self._name_prefix)}")
        query = {"format": "json", "histogram_buckets": "cumulative", "filter": stats}
        return await self._read(read_stats, "/stats", **query)

    async def rejects_plaintext(self) -> bool:
        """Returns whether inbound connections require a client certificate. Raises AdminError."""
        chains = await self._inbound_chains()
        return bool(chains) and "plain" not in chains

    async def accepts_mutual_tls(self) -> bool:
        """Returns whether inbound connections may use mutual TLS. Raises AdminError."""
        return "mutual-tls" in await self._inbound_chains()

    async def _inbound_chains(self) -> set[str]:
        # The query is the same for all workloads, so that a shared Envoy can reuse one response.
        resource = {"resource": "dynamic_listeners", "name_regex": "inbound.*"}
        return await self._read(partial(_chains, self._inbound), "/config_dump", **resource)

    async def enforces_policies(self) -> bool:
        """Returns whether inbound traffic is subject to an AuthorizationPolicy, other than as a dry
        run, or to a RequestAuthentication. Raises AdminError."""
        for read, query in ((_checks_requests, _TABLES), (_checks_connections, _LISTENERS)):
            if await self._read(partial(read, self._inbound), "/config_dump", **query):
                return True
        return False

    async def authorization_rules(self) -> ActiveRules:
        """Returns the active authorization policies for inbound traffic. Raises AdminError."""
        versions = [
            await self._call(f"/config_dump?{urlencode({**each, 'mask': mask})}")
            for each, mask in ((_TABLES, "version_info"), (_LISTENERS, "active_state.version_info"))
        ]
        if versions != self._versions:
            tables, listeners = [
                await self._read(dict, "/config_dump", **each) for each in (_TABLES, _LISTENERS)
            ]
            try:
                self._rules = ActiveRules.of(tables, listeners)._replace(updated=_updated(tables))
            except (LookupError, TypeError, AttributeError, ValueError) as error:
                raise _unexpected_response("/config_dump", error) from None
            self._versions = versions
        return self._rules

    async def connections(self) -> int:
        """Returns the number of active downstream connections, inbound and outbound. Raises
        AdminError."""
        values = await self._numbers(r"^listener\..*\.downstream_cx_active$")
        return sum(
            value for name, value in values.items() if not name.startswith("listener.admin.")
        )

    async def drain(self) -> None:
        """Stops accepting connections and starts draining the existing ones. Raises AdminError."""
        await self.fail_health_check()
        await self._call("/drain_listeners", "POST")

    async def _numbers(self, pattern: str) -> dict[str, int]:
        return await self._read(_numbers, "/stats", format="json", filter=pattern)

    async def _read[T](self, read: Callable[[Any], T], path: str, **query: str) -> T:
        text = await self._call(f"{path}?{urlencode(query)}")
        try:
            return read(json.loads(text))
        except (ValueError, LookupError, TypeError) as error:
            raise _unexpected_response(path, error) from None

    async def _call(self, path: str, method: str = "GET") -> str:
        try:
            body = await self._send(path, method)
            return body.replace(self._name_prefix, "") if self._name_prefix else body
        except (OSError, HTTPException) as error:
            problem = getattr(error, "strerror", None) or str(error) or type(error).__name__
            raise AdminError(f"envoy is not responding: {problem}") from None


def _updated(tables: Mapping[str, Any]) -> dict[str, float]:
    """Returns the Unix time at which each route configuration of a dump last changed."""
    return {
        each["route_config"]["name"]: datetime.fromisoformat(each["last_updated"]).timestamp()
        for each in tables.get("configs", ())
        if "last_updated" in each
    }


def _unexpected_response(path: str, error: Exception) -> AdminError:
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


async def admin_request(at: Path, path: str, method: str) -> str:
    """Sends a request to the admin socket `at`. Raises OSError or HTTPException."""
    return await asyncio.to_thread(_request, at, path, method)


def _request(at: Path, path: str, method: str) -> str:
    with closing(_Connection(at)) as connection:
        connection.request(method, path)
        return connection.getresponse().read().decode()


def _addresses(data: Any) -> set[str]:
    return {
        format_address(at["address"], at["port_value"])
        for each in data.get("listener_statuses", ())
        for values in (each["local_address"], *each.get("additional_local_addresses", ()))
        if (at := values.get("socket_address"))  # skip Unix socket listeners
    }


def _listener_errors(dump: Any) -> dict[str, str]:
    return {
        each["name"]: each.get("error_state", {}).get("details", "")
        for each in dump.get("configs", ())
        if "name" in each  # Envoy repeats the error of a whole update without a name
    }


def _chains(names: str, data: Any) -> set[str]:
    """Returns the filter chain names (see `kvstore.extensions.mesh.envoy.listeners`) of the
    listeners that match the regex `names`."""
    return {chain["name"] for chain in _active_chains(names, data)}


def _active_chains(names: str, data: Any) -> list[Any]:
    return [
        chain
        for each in data.get("configs", ())
        if "active_state" in each and re.fullmatch(names, each["name"])
        for chain in each["active_state"]["listener"]["filter_chains"]
    ]


def _checks_connections(names: str, data: Any) -> bool:
    """Returns whether a listener that matches the regex `names` authorizes TCP connections."""
    return any(
        "rules" in each.get("typed_config", {}) or each["name"].endswith(".ext_authz")
        for chain in _active_chains(names, data)
        for each in chain["filters"]
    )


def _checks_requests(names: str, data: Any) -> bool:
    """Returns whether a route configuration that matches the regex `names` authenticates or
    authorizes requests."""
    return any(
        "rules" in config.get("rbac", {}) or name.startswith(_REQUEST_CHECKS)
        for each in data.get("configs", ())
        if re.fullmatch(names, each["route_config"]["name"])
        for name, config in each["route_config"].get("typed_per_filter_config", {}).items()
    )


def _numbers(data: Any) -> dict[str, int]:
    return {each["name"]: int(each["value"]) for each in data["stats"] if "name" in each}
