"""Reads the instances that Curator, Spring Cloud and Dubbo register in ZooKeeper, and watches them.

Every read sets its watches again, so a new session needs no special handling. A read that is
interrupted fails as a whole, and therefore removes no copies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from kvstore.agent.importer import limits
from kvstore.agent.importer.source import SourceError, SourceSnapshot
from kvstore.base.tasks import wait_event
from kvstore.extensions.zookeeper.importer.client import (
    AccessDeniedError,
    NodeMissingError,
    ZooKeeperClient,
    check_chroot,
    child_path,
)
from kvstore.extensions.zookeeper.model import from_node
from kvstore.model.fields import InstanceName, Status
from kvstore.model.instances import Instance
from kvstore.model.names import ValidationError


class ZooKeeperSource:
    """An import source for one ensemble."""

    def __init__(self, client: ZooKeeperClient, services_path: str, dubbo_path: str) -> None:
        """The paths are relative to the ensemble's chroot."""
        self._client = client
        self._services_path = client.ensemble.chroot + services_path.rstrip("/") or "/"
        self._dubbo_path = client.ensemble.chroot + dubbo_path.rstrip("/") or "/"
        self._denied: set[str] = set()

    async def read(self) -> SourceSnapshot:
        """Returns all instances. Raises SourceError."""
        self._denied = set()
        try:
            await self._client.connect()
            self._client.changed.clear()
            nodes = await self._read_nodes()
        except SourceError:
            await self._client.close()
            raise
        instances: dict[InstanceName, Instance] = {}
        ranks: dict[InstanceName, tuple[bool, bool]] = {}
        skipped = dict.fromkeys(sorted(self._denied), "no READ permission")
        for path, data in nodes:
            try:
                instance = from_node(path, data, self._services_path, self._dubbo_path)
            except ValidationError as error:
                skipped[self._display_name(path)] = str(error)
                continue
            if instance is None:
                continue
            # A Dubbo application has a node for each interface, and may have one as a service.
            rank = (not self._is_provider(path), instance.reported is Status.UP)
            if instance.name not in ranks or rank > ranks[instance.name]:
                instances[instance.name], ranks[instance.name] = instance, rank
        return SourceSnapshot(tuple(instances.values()), skipped, complete=not self._denied)

    async def changed(self) -> None:
        """Waits until a watch fires or the connection is lost."""
        await wait_event(self._client.changed, limits.WAIT_S)  # An ACL's change triggers no watch.

    async def _read_nodes(self) -> list[tuple[str, bytes]]:
        await check_chroot(self._client)
        interfaces = await self._children([self._dubbo_path])
        providers = await self._children(child_path(each, "providers") for each in interfaces)
        paths = await self._children(await self._children([self._services_path]))
        values = await asyncio.gather(*map(self._data, paths))
        nodes = [(path, data) for path, data in zip(paths, values, strict=True) if data is not None]
        return nodes + [(path, b"") for path in providers]

    async def _children(self, parents: Iterable[str]) -> list[str]:
        lists = await asyncio.gather(*map(self._list, parents))
        return [path for paths in lists for path in paths]

    async def _list(self, path: str) -> list[str]:
        try:
            while True:
                with suppress(NodeMissingError):
                    names, _ = await self._client.children(path, watch=True)
                    return [child_path(path, name) for name in names]
                if await self._client.stat(path, watch=True) is None:
                    return []
        except AccessDeniedError:
            self._denied.add(path)
            return []

    async def _data(self, path: str) -> bytes | None:
        try:
            data, _ = await self._client.data(path, watch=True)
        except NodeMissingError:
            return None
        except AccessDeniedError:
            self._denied.add(path)
            return None
        return data or b""

    def _display_name(self, path: str) -> str:
        """Hides the name of a provider's node: a URL that can contain a password or a token."""
        return f"{path.rpartition('/')[0]}/..." if self._is_provider(path) else path

    def _is_provider(self, path: str) -> bool:
        return path.startswith(self._dubbo_path) and path.split("/")[-2] == "providers"
