"""Reads Consul's catalog and detects changes with blocking queries.

The queries watch the services, the nodes and the health checks. None identifies the service that
changed, so any response triggers a full read.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Set
from contextlib import suppress
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from kvstore.agent.importer import limits
from kvstore.agent.importer.http_client import SourceClient, SourceResponse
from kvstore.agent.importer.importer import DEFAULT_PREFIX, read_local
from kvstore.agent.importer.source import SourceError, SourceSnapshot
from kvstore.base.parsing.go_values import as_object
from kvstore.base.tasks import running
from kvstore.client.aio import AsyncClient
from kvstore.extensions.consul.catalog.nodes import ALIVE, ConsulNode
from kvstore.extensions.consul.importer.records import RecordCopies, if_permitted
from kvstore.extensions.consul.model.instance_data import node_of
from kvstore.extensions.consul.model.keys import ConsulEntry
from kvstore.extensions.consul.model.services import (
    instance_id,
    instance_of,
    service_id_of,
    status_of,
)
from kvstore.model.fields import Status
from kvstore.model.instances import Instance
from kvstore.model.names import NODES_PREFIX, ValidationError, node_key, node_of_key
from kvstore.store.statemachine.consul.records import SESSIONS, Session

_CATALOG: Final = "/v1/catalog/services"
_CHECKS: Final = "/v1/health/state/any"
_NODES: Final = "/v1/catalog/nodes"
INDEX: Final = "X-Consul-Index"
_FILTERED: Final = "X-Consul-Results-Filtered-By-ACLs"
_ITSELF: Final = "consul"
"""The service under which Consul's servers register themselves."""
_MAINTENANCE: Final = ("_service_maintenance", "_node_maintenance")
_NOT_PERMITTED: Final = "nodes and their metadata are not imported"


class ConsulSource:
    """An import source for one Consul datacenter."""

    def __init__(
        self,
        http: SourceClient,
        *copiers: Callable[[], Awaitable[dict[str, str]]] | None,
        nodes: NodeImporter | None,
    ) -> None:
        """The `copiers` run before each read, and return more paths to watch with their indexes."""
        self._http, self._copiers, self._nodes = http, copiers, nodes
        self._indexes: dict[str, str] = {}
        """Last index seen for each blocking query."""
        self._queries: dict[tuple[str, str], asyncio.Task[None]] = {}
        """The blocking queries, by path and index."""
        self._saw_servers = False

    async def read(self) -> SourceSnapshot:
        """Reads all services except Consul itself. Raises SourceError."""
        self._indexes = {}
        for copy in filter(None, self._copiers):
            self._indexes |= await copy()
        # Record the indexes first, so that `changed` misses no later update.
        lists = {
            path: await self._http.get(path, accept=(404,) if path == _NODES else ())
            for path in (_CHECKS, _NODES, _CATALOG)
        }
        self._indexes |= {path: each.headers.get(INDEX, "") for path, each in lists.items()}
        catalog = lists[_CATALOG]
        if not self._indexes[_CATALOG]:
            raise SourceError(
                f"{self._http.base_url} did not send an {INDEX} header; check that it is a Consul "
                "server"
            )
        names = [name for name in as_object(catalog.data) if name != _ITSELF]
        slots = asyncio.Semaphore(limits.MAX_CONCURRENCY)

        async def service(name: str) -> SourceResponse:
            async with slots:
                return await self._http.get(f"/v1/health/service/{quote(name, safe='')}")

        responses = await asyncio.gather(*map(service, names))
        entries = [entry for response in responses for entry in _objects(response.data)]
        nodes = {node.name: node for node in map(_node, entries)}
        hosts_at = Counter(node.address for node in nodes.values() if not node.external)
        instances, skipped = [], {}
        for entry in entries:
            data = as_object(entry.get("Service"))
            try:
                instances.append(_instance(entry, hosts_at))
            except ValidationError as error:
                skipped[f"{data.get('Service')}/{data.get('ID')}"] = str(error)
        # Older versions do not mark filtered results, but their servers vanish from them too.
        sees_servers = _ITSELF in as_object(catalog.data) and lists[_NODES].data != []
        self._saw_servers |= sees_servers
        complete = sees_servers == self._saw_servers and not any(
            each.headers.get(_FILTERED) == "true" for each in (catalog, *responses)
        )
        if self._nodes is None:
            return SourceSnapshot(tuple(instances), skipped, complete)
        failed = {_node(each).name for each in entries if _checks(each).get(ALIVE) == "critical"}
        hosts = await self._nodes.switched(failed)
        switched = frozenset(each.name for each in instances if node_of(each) in hosts)
        copy_nodes = partial(self._nodes.copy, nodes)
        return SourceSnapshot(tuple(instances), skipped, complete, switched, copy_nodes)

    async def changed(self) -> None:
        """Waits until a blocking query reports a change, or an instance is added or removed here.
        Raises SourceError or EtcdError."""
        self._queries = {each: self._query(*each) for each in self._indexes.items() if each[1]}
        local_changes = () if self._nodes is None else (self._nodes.changed(),)
        with running(*local_changes) as local:
            tasks = *local, *self._queries.values()
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.gather(*done)

    def _query(self, path: str, index: str) -> asyncio.Task[None]:
        """Returns the blocking query of an earlier round if it is still waiting, or starts one.

        Consul counts a canceled query toward `http_max_conns_per_client` until its wait ends.
        """
        task = self._queries.get((path, index))
        if task is None or task.done():
            task = asyncio.create_task(wait_for_change(self._http, path, index))
            # Nothing awaits a query that fails between rounds.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return task


async def wait_for_change(http: SourceClient, path: str, index: str) -> None:
    """Retries a blocking query until its index changes, for at most `WAIT_S`, because no index
    changes when the token regains a permission. Raises SourceError."""
    path += f"{'&' if '?' in path else '?'}index={index}&wait={limits.WAIT_S}s"
    query = partial(http.get, path, wait_s=limits.WAIT_S, accept=(404,))
    with suppress(TimeoutError):
        async with asyncio.timeout(limits.WAIT_S):
            while (await query()).headers.get(INDEX, "") == index:  # noqa: ASYNC110
                await asyncio.sleep(limits.ROUND_DELAY_MIN_S)  # not every list blocks


class NodeImporter:
    """Keeps a node's copy for as long as an instance or a session here is on that node."""

    def __init__(self, client: AsyncClient, origin: str, *, dry_run: bool = False) -> None:
        self._client = client
        self._copies = RecordCopies(client, origin, NODES_PREFIX, dry_run=dry_run, restores=True)
        self._switched: Set[str] = set()
        self._revision = 0
        """The store's revision before the last round."""

    async def switched(self, failed: Set[str]) -> Set[str]:
        """Returns the nodes that have a local agent, and those that had one and are still `failed`
        in Consul. The others have returned to Consul's agent."""
        self._revision = (await self._client.range(DEFAULT_PREFIX)).header.revision
        with if_permitted(_NOT_PERMITTED):
            nodes = [
                ConsulNode.decode(node_of_key(pair.key), pair.value, 0, 0)
                async for pair in self._client.scan(NODES_PREFIX)
            ]
            hosts = {x.name for x in nodes if (check := x.check(ALIVE)) and check.definition.ttl_s}
            self._switched = hosts | (self._switched & failed)
        return self._switched

    async def changed(self) -> None:
        """Waits until an instance has been added or removed here since `switched` was called."""
        start = self._revision + 1
        async with self._client.watch(DEFAULT_PREFIX, prefix=True, start_revision=start) as watch:
            async for response in watch:
                if any(each.is_create or each.is_delete for each in response.events):
                    return

    async def copy(self, nodes: Mapping[str, ConsulNode]) -> None:
        """Copies those of the source's nodes that are in use, and removes unused copies."""
        used = {node_of(each.instance) for each in (await read_local(self._client)).values()}
        originals = [
            ConsulEntry(node_key(name).removeprefix(NODES_PREFIX), nodes[name].encode())
            for name in used & nodes.keys()
        ]

        async def is_unused(name: bytes) -> bool:
            return node_of_key(name) not in used

        with if_permitted(_NOT_PERMITTED):
            # Removing a node would invalidate its sessions, and release their locks.
            sessions = [Session.read(pair.value) async for pair in self._client.scan(SESSIONS)]
            used |= {each.node for each in sessions if each}
            await self._copies.sync({each.key: each for each in originals}, is_unused)


def _objects(data: Any) -> list[Mapping[str, Any]]:
    return [each for each in data if isinstance(each, dict)] if isinstance(data, list) else []


def _checks(entry: Mapping[str, Any]) -> dict[str, str]:
    return {
        str(each.get("CheckID")): str(each.get("Status")) for each in _objects(entry.get("Checks"))
    }


def _node(entry: Mapping[str, Any]) -> ConsulNode:
    node = as_object(entry.get("Node"))
    return ConsulNode(
        str(node.get("Node", "")),
        str(node.get("Address", "")),
        str(node.get("ID", "")),
        meta=as_object(node.get("Meta")),
        tagged=as_object(node.get("TaggedAddresses")),
        external=ALIVE not in _checks(entry),
    )


def _instance(entry: Mapping[str, Any], hosts_at: Mapping[str, int]) -> Instance:
    """Converts a `health/service` entry, deriving the status from its checks. `hosts_at` counts the
    agents by address. Raises ValidationError."""
    node = _node(entry)
    instance = instance_of(as_object(entry.get("Service")), node.name, node.address)
    if not node.external and hosts_at[node.address] == 1:
        # The local agent replaces a copy by its node and service ID. An application that registers
        # without an agent has a node that is named after its address, and replaces this ID.
        instance = instance._replace(id=instance_id(node.address, service_id_of(instance)))
    return instance._replace(reported=_status(_checks(entry)))


def _status(checks: Mapping[str, str]) -> Status:
    if any(id_.startswith(_MAINTENANCE) for id_ in checks):
        return Status.OUT_OF_SERVICE
    return status_of(checks.values())
