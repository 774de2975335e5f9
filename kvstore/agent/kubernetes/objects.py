"""A copy of Kubernetes' objects: read once as a whole, then changed by what the server tells.

While the server does not answer, or a list is not complete, the copy stays as it was.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes import limits
from kvstore.agent.kubernetes.api import Api, GoneError

__all__ = ("Copy", "Name", "Object", "name_of")

Object = dict[str, Any]


class Name(NamedTuple):
    """What an object of one kind is known by."""

    namespace: str
    name: str


def name_of(found: Object) -> Name:
    """The name in an object's metadata."""
    return Name(found["metadata"].get("namespace", ""), found["metadata"]["name"])


class Copy:
    """All objects of one kind, in all namespaces or in some."""

    def __init__(
        self,
        api: Api,
        path: str,
        namespaces: Iterable[str],
        changed: Callable[[], None],
        *,
        only_metadata: bool = False,
    ) -> None:
        """`path` is such as /api/v1/services, and an empty namespace stands for all of them.

        `changed` is called after each change, and when the server begins or ceases to answer.
        """
        start, _, kind = path.rpartition("/")
        self._api = api
        self._paths = [f"{start}/namespaces/{each}/{kind}" if each else path for each in namespaces]
        self._changed = changed
        self._only_metadata = only_metadata
        self._parts: dict[str, dict[Name, Object]] = {}
        self._troubles: dict[str, SourceError] = {}

    def objects(self) -> dict[Name, Object]:
        """Returns all of them. Raises SourceError if not all were read, or may be out of date."""
        for trouble in self._troubles.values():
            raise trouble
        if len(self._parts) < len(self._paths):
            raise SourceError(f"{self._api.server} has not answered yet")
        return {name: each for part in self._parts.values() for name, each in part.items()}

    async def follow(self) -> None:
        """Keeps the copy up to date, for ever."""
        async with asyncio.TaskGroup() as tasks:
            for path in self._paths:
                tasks.create_task(self._follow(path))

    async def _follow(self, path: str) -> None:
        pause_s = limits.PAUSE_MIN_S
        while True:
            try:
                listed = await self._api.list(path, only_metadata=self._only_metadata)
                part = self._parts[path] = {name_of(each): each for each in listed.items}
                self._troubles.pop(path, None)
                self._changed()
                pause_s = limits.PAUSE_MIN_S
                version = listed.version
                while True:
                    version = await self._hear(path, part, version)
            except GoneError:
                continue
            except SourceError as error:
                self._troubles[path] = error
                self._changed()
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, limits.PAUSE_MAX_S)

    async def _hear(self, path: str, part: dict[Name, Object], version: str) -> str:
        """Takes over what changes until the watch ends. Returns how far it came."""
        events = self._api.watch(path, version, only_metadata=self._only_metadata)
        async for kind, found in events:
            version = found["metadata"]["resourceVersion"]
            if kind == "DELETED":
                part.pop(name_of(found), None)
            elif kind != "BOOKMARK":
                part[name_of(found)] = found
            if kind != "BOOKMARK":
                self._changed()
        return version
