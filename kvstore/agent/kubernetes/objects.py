"""A list-and-watch cache of Kubernetes objects, like an informer in client-go.

The cached objects are retained while the server is unavailable or a list is incomplete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import aclosing
from typing import Any, Final, NamedTuple

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes.api import Api, GoneError
from kvstore.agent.kubernetes.problems import ProblemLog
from kvstore.agent.kubernetes.work_queue import backoff_s

SHORT_WATCH_S: Final = 1.0
"""Minimum interval between watches. One that ends sooner without an event has failed."""
STABLE_WATCH_S: Final = 10.0
"""Time without a failure after which a cache's backoff is reset."""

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
        selected = set(namespaces)
        self._api = api
        self._kind = kind
        self._paths = {
            each: f"{start}/namespaces/{each}/{kind}" if each else path
            for each in ({""} if "" in selected else selected)
        }
        self._changed = changed
        self._only_metadata = only_metadata
        self._objects: dict[Name, Object] = {}
        self._listeners: list[Callable[[Object | None, Object | None], None]] = []
        self._errors = dict.fromkeys(self._paths, f"{api.server} has not responded yet")
        self._problems = ProblemLog()
        self.current = asyncio.Event()
        """Set while the cache is complete and the server is available."""

    def objects(self) -> dict[Name, Object]:
        """Returns all objects. Raises SourceError if the cache is incomplete or may be stale."""
        for error in self._errors.values():
            raise SourceError(error)
        return dict(self._objects)

    def get(self, name: Name) -> Object | None:
        """Returns the last known state of an object, which the caller must not modify."""
        return self._objects.get(name)

    def listen(self, listener: Callable[[Object | None, Object | None], None]) -> None:
        """Calls `listener` with each object's state before and after a change, starting with the
        objects that are already cached."""
        self._listeners.append(listener)
        for each in self._objects.values():
            listener(None, each)

    async def run(self) -> None:
        """Keeps the cache up to date until canceled."""
        async with asyncio.TaskGroup() as tasks:
            for namespace in self._paths:
                tasks.create_task(self._list_and_watch(namespace))

    async def _list_and_watch(self, namespace: str) -> None:
        clock = asyncio.get_running_loop().time
        failures = 0
        while True:
            listed_at = None
            try:
                version = await self._list(namespace)
                listed_at = clock()
                await self._watch(namespace, version)
            except GoneError:
                pass
            except SourceError as error:
                self._errors[namespace] = str(error)
                self.current.clear()
                consequence = "keeping all imported instances and published Services"
                self._problems.report(
                    namespace, [f"cannot watch {self._kind}: {error}; {consequence}"]
                )
                self._changed()
            # A successful list does not reset the backoff, because every watch may be failing.
            was_stable = listed_at is not None and clock() - listed_at >= STABLE_WATCH_S
            failures = 1 if was_stable else failures + 1
            await asyncio.sleep(backoff_s(failures))

    async def _list(self, namespace: str) -> str:
        """Replaces the namespace's objects and returns their resource version."""
        listed = await self._api.list(self._paths[namespace], only_metadata=self._only_metadata)
        objects = {name_of(each): each for each in listed.items}
        for name in [each for each in self._objects if namespace in ("", each.namespace)]:
            if name not in objects:
                self._store(name, None)
        for name, each in objects.items():
            self._store(name, each)
        self._errors.pop(namespace, None)
        if not self._errors:
            self.current.set()
        self._changed()
        return listed.version

    async def _watch(self, namespace: str, version: str) -> None:
        """Applies events, and resumes each watch that ends. Returns if one ends immediately without
        progress, as client-go does, since the cache could otherwise stay stale."""
        clock = asyncio.get_running_loop().time
        path = self._paths[namespace]
        while True:
            started_at, first_version = clock(), version
            events = self._api.watch(path, version, only_metadata=self._only_metadata)
            async with aclosing(events):
                async for kind, obj in events:
                    self._problems.report(namespace)
                    version = obj["metadata"]["resourceVersion"]
                    if kind != "BOOKMARK":
                        self._store(name_of(obj), None if kind == "DELETED" else obj)
                        self._changed()
            remaining_s = started_at + SHORT_WATCH_S - clock()
            if remaining_s > 0 and version == first_version:
                return
            await asyncio.sleep(max(remaining_s, 0))

    def _store(self, name: Name, after: Object | None) -> None:
        before = self._objects.get(name)
        if after is None:
            self._objects.pop(name, None)
        else:
            # This field is large, and the server preserves it if an update omits it.
            after["metadata"].pop("managedFields", None)
            self._objects[name] = after
        if after != before:
            for listener in self._listeners:
                listener(before, after)


async def wait_current(*caches: ObjectCache) -> None:
    """Waits until all caches are current at the same time."""
    while stale := [each for each in caches if not each.current.is_set()]:
        await stale[0].current.wait()
