"""A client for the Docker Engine API (also served by Podman) on a Unix socket.

Request paths are unversioned, so the engine uses its newest API version. The fields read here exist
in all versions.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from typing import Any, Final, NamedTuple

import aiohttp

from kvstore.agent.config import ConfigError
from kvstore.agent.containers.container import (
    PREFIX,
    Container,
    read_container,
    signal_number,
)

REQUEST_TIMEOUT_S: Final = 10.0
"""Timeout for engine requests. It does not apply to the event stream."""
CONNECTIONS_MAX: Final = 8
"""Maximum number of connections to the engine, including the event stream."""
EVENT_BYTES_MAX: Final = 1024**2
"""Maximum size of an event, which includes all labels of its container."""

_FILTERS: Final = json.dumps({"type": ["container", "network"]})
_NOT_FOUND: Final = 404
_NETWORK_OWNERS_MAX: Final = 8
"""Maximum length of a chain of containers, each of which joins the network of the next."""


class EngineError(Exception):
    """An engine request failed. The message is meant to follow a colon in a log line."""


class EngineResponseError(EngineError):
    """The engine is reachable, but returned an error or an invalid response."""


class Event(NamedTuple):
    """A container event."""

    container: str
    action: str
    signal: int = 0
    """The signal sent to the container, if any."""


def socket_path(url: str) -> str:
    """Returns the path of a URL such as `unix:///var/run/docker.sock`. Raises ConfigError."""
    path = url.removeprefix("unix://")
    if not path.startswith("/"):
        raise ConfigError(
            f"{url!r:.200} is not a Unix socket such as unix:///var/run/docker.sock; remote "
            "engines are not supported"
        )
    return path


class Engine:
    """A client for one engine. Must be closed."""

    def __init__(self, path: str) -> None:
        """`path` is the engine's socket. Requires a running event loop."""
        self.path = path
        self._session = aiohttp.ClientSession(
            "http://docker",  # placeholder; HTTP requires a host name
            connector=aiohttp.UnixConnector(path, limit=CONNECTIONS_MAX),
            timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S),
            read_bufsize=EVENT_BYTES_MAX,
        )

    async def close(self) -> None:
        await self._session.close()

    async def labeled(self) -> list[str]:
        """Returns the IDs of running containers with kvstore labels. Raises EngineError."""
        with _engine_errors():
            async with await self._get("/containers/json") as response:
                return [
                    each["Id"]
                    for each in await response.json()
                    if any(label.startswith(PREFIX) for label in each.get("Labels") or ())
                ]

    async def container(self, id_: str) -> Container | None:
        """Returns a container, or None if it does not exist. Raises EngineError."""
        owner = container = await self._inspect(id_)
        for _ in range(_NETWORK_OWNERS_MAX):
            if owner and owner.network_owner:
                owner = await self._inspect(owner.network_owner)
        if container and owner and container.network_owner:
            return container.in_network_of(owner)
        return container

    async def _inspect(self, id_: str) -> Container | None:
        with _engine_errors():
            async with await self._get(f"/containers/{id_}/json") as response:
                if response.status == _NOT_FOUND:
                    return None
                return read_container(await response.json())

    @asynccontextmanager
    async def events(self) -> AsyncIterator[AsyncIterator[Event]]:
        """Yields a stream of new events that lasts until the engine disconnects. Raises
        EngineError."""
        no_timeout = aiohttp.ClientTimeout(total=None, sock_connect=REQUEST_TIMEOUT_S)
        with _engine_errors():
            response = await self._get("/events", params={"filters": _FILTERS}, timeout=no_timeout)
        with closing(response):
            yield _read_events(response.content)

    async def _get(self, path: str, **options: Any) -> aiohttp.ClientResponse:
        response = await self._session.get(path, **options)
        if response.status not in (200, _NOT_FOUND):
            response.close()
            raise EngineResponseError(f"{path} returned HTTP {response.status}")
        return response


async def _read_events(lines: aiohttp.StreamReader) -> AsyncIterator[Event]:
    while True:
        with _engine_errors():
            line = await lines.readline()
            if not line:
                return
            event = _read_event(json.loads(line)) if line.strip() else None
        if event is not None:
            yield event


def _read_event(data: Any) -> Event:
    actor, action = data["Actor"], data["Action"]
    attributes = actor.get("Attributes") or {}
    if data["Type"] == "network":
        if action not in ("connect", "disconnect"):
            return Event("", action)
        # Docker's actor is the network, whereas Podman's is the container.
        return Event(attributes.get("container") or actor["ID"], action)
    return Event(actor["ID"], action, signal_number(attributes.get("signal", "")))


@contextmanager
def _engine_errors() -> Iterator[None]:
    """Converts connection and response errors to EngineError."""
    try:
        yield
    except TimeoutError:
        raise EngineError(f"timed out after {REQUEST_TIMEOUT_S:g} s") from None
    except aiohttp.ClientConnectorError as error:
        raise EngineError(_describe(error.os_error)) from None
    except aiohttp.ClientPayloadError, aiohttp.ServerDisconnectedError, ConnectionError:
        raise EngineError("connection closed by the engine") from None
    except (
        aiohttp.ClientError,
        OSError,
        ValueError,
        LookupError,
        TypeError,
        AttributeError,
    ) as error:
        raise EngineResponseError(f"invalid response: {error!r:.300}") from None


def _describe(error: OSError) -> str:
    if isinstance(error, PermissionError):
        return "permission denied; run the agent as root or in the group that owns the socket"
    return error.strerror or str(error)
