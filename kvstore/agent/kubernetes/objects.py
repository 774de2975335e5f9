"""A list-and-watch cache of Kubernetes objects.

The cached objects are retained while the server is unavailable or a list is incomplete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes import limits
from kvstore.agent.kubernetes.api import Api, GoneError

__all__ = ("ObjectCache", "Name", "Object", "name_of")

Object = dict[str, Any]


class Name(NamedTuple):
    """An object's namespace and name."""

    namespace: str
    name: str


def name_of(obj: Object) -> Name:
    """Returns the name from an object's metadata."""
    return Name(obj["metadata"].get("namespace", ""), obj["metadata"]["name"])


class ObjectCache:
    """A cache of all objects of one kind in the selected namespaces."""

    def __init__(
        self,
        api: Api,
        path: str,
        namespaces: Iterable[str],
        changed: Callable[[], None],
        *,
        only_metadata: bool = False,
    ) -> None:
        """`path` is the collection, such as /api/v1/services. An empty namespace means all.

        `changed` is called after each change, and when the server becomes available or unavailable.
        """
        start, _, kind = path.rpartition("/")
        self._api = api
        self._paths = [f"{start}/namespaces/{each}/{kind}" if each else path for each in namespaces]
        self._changed = changed
        self._only_metadata = only_metadata
        self._parts: dict[str, dict[Name, Object]] = {}
        self._errors: dict[str, SourceError] = {}

    def objects(self) -> dict[Name, Object]:
        """Returns all objects. Raises SourceError if the cache is incomplete or may be stale."""
        for error in self._errors.values():
            raise error
        if len(self._parts) < len(self._paths):
            raise SourceError(f"{self._api.server} has not responded yet")
        return {name: each for part in self._parts.values() for name, each in part.items()}

    async def run(self) -> None:
        """Keeps the cache up to date until canceled."""
        async with asyncio.TaskGroup() as tasks:
            for path in self._paths:
                tasks.create_task(self._list_and_watch(path))

    async def _list_and_watch(self, path: str) -> None:
        backoff_s = limits.BACKOFF_MIN_S
        while True:
            try:
                listed = await self._api.list(path, only_metadata=self._only_metadata)
                part = self._parts[path] = {name_of(each): each for each in listed.items}
                self._errors.pop(path, None)
                self._changed()
                backoff_s = limits.BACKOFF_MIN_S
                version = listed.version
                while True:
                    version = await self._watch(path, part, version)
            except GoneError:
                continue
            except SourceError as error:
                self._errors[path] = error
                self._changed()
            await asyncio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, limits.BACKOFF_MAX_S)

    async def _watch(self, path: str, part: dict[Name, Object], version: str) -> str:
        """Applies events until the watch closes, and returns the last resource version."""
        events = self._api.watch(path, version, only_metadata=self._only_metadata)
        async for kind, obj in events:
            version = obj["metadata"]["resourceVersion"]
            if kind == "DELETED":
                part.pop(name_of(obj), None)
            elif kind != "BOOKMARK":
                part[name_of(obj)] = obj
            if kind != "BOOKMARK":
                self._changed()
        return version
