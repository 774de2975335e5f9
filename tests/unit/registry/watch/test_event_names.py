"""Watches and the history name each change alike, however it was written."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

from kvstore.model.instances import Reason, Status, encode
from kvstore.model.names import InstanceName, instance_key
from kvstore.pb import rpc_pb2
from kvstore.registry.history import HistoryScope
from kvstore.registry.selection import EVERYTHING
from kvstore.registry.service import RegistryService
from kvstore.registry.watch.feeds import Subscriber
from kvstore.store.statemachine import ANY_REVISION, BatchAction, BatchItem, CommandKind
from tests.support.event_loops import on_loop
from tests.unit.registry.cluster import PAYMENT, payment, registry_cluster
from tests.unit.registry.test_history import compact
from tests.unit.registry.watch.test_final_events import received
from tests.unit.registry.watch.test_watching import ONE, single, subscribe
from tests.unit.store.member.nodes import grant, put

KEY = instance_key(ONE)
Named = tuple[int, InstanceName, str, Reason]


def plain(**fields: Any) -> bytes:
    return json.dumps({"address": "10.0.0.1", "port": 80, **fields}).encode()


async def delete(service: RegistryService) -> None:
    request = rpc_pb2.DeleteRangeRequest(key=KEY)
    await service.member.write_async(CommandKind.DELETE_RANGE, request.SerializeToString())


async def watched(subscriber: Subscriber) -> list[Named]:
    batches = await received(subscriber)
    return [(e.revision, e.entry.name, e.event, e.reason) for each in batches for e in each.events]


async def recorded(service: RegistryService, scope: HistoryScope, **options: Any) -> list[Named]:
    events = await service.history.since(scope, **options)
    return sorted((each.revision, each.name, each.event, each.reason) for each in events)


async def agreed_names(service: RegistryService, live: Subscriber) -> list[str]:
    """Returns the event types, after comparing a live watch with a replay and with the history,
    before and after a compaction."""
    expected = await watched(live)
    replay = await service.watching.subscribe(PAYMENT, EVERYTHING, after_revision=1)
    assert await watched(replay) == expected
    for _ in range(2):
        for scope in (ONE, PAYMENT, PAYMENT.namespace, None):
            assert await recorded(service, scope) == expected
            assert await recorded(service, scope, newest_first=True) == expected
        for each in expected:
            assert await recorded(service, PAYMENT, revision=each[0], limit=1) == [each]
        await put(service.member, b"unrelated")
        await compact(service.member)
    return [event for _, _, event, _ in expected]


@on_loop
async def test_changes_through_the_registry(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        live, _ = await subscribe(service, PAYMENT, EVERYTHING)
        await service.register(payment(1), persistent=True)
        await service.register(payment(1, weight=2), persistent=True)
        await service.register(payment(1, weight=3), persistent=True)
        await service.check_result(ONE, Status.DOWN, {"name": "http"})
        await service.check_result(ONE, Status.UP, {"name": "http"})
        await service.drain(PAYMENT)
        await service.drain(PAYMENT, undo=True)
        await service.deregister(ONE, "done")
        await service.register(payment(1, grace_s=3))
        await asyncio.sleep(2)
        await service.register(payment(1), persistent=True)  # a transaction detaches the lease
        await service.register(payment(1))
        await asyncio.sleep(4)
        assert await agreed_names(service, live) == [
            *("registered", "updated", "updated", "unhealthy", "recovered", "drained", "updated"),
            *("deregistered", "registered", "unhealthy", "recovered", "updated", "unhealthy"),
            "expired",
        ]


@on_loop
async def test_plain_keys(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        node = service.member
        live, _ = await subscribe(service, PAYMENT, EVERYTHING)
        lease = await grant(node, 2)
        await put(node, KEY, plain(), lease)
        await put(node, KEY, plain(status="DOWN"), lease)
        await asyncio.sleep(4)
        await put(node, KEY, plain())
        lease = await grant(node, 60)
        await put(node, KEY, plain(), lease)
        revoke = rpc_pb2.LeaseRevokeRequest(ID=lease)
        await node.write_async(CommandKind.LEASE_REVOKE, revoke.SerializeToString())
        await put(node, KEY, plain())
        await put(node, KEY, b"oops")
        await put(node, KEY, plain())
        await delete(service)
        assert await agreed_names(service, live) == [
            *("registered", "updated", "expired"),
            *("registered", "updated", "deregistered"),
            *("registered", "updated", "registered", "deregistered"),
        ]


@on_loop
async def test_puts_of_values_that_have_a_reason(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        node = service.member
        live, _ = await subscribe(service, PAYMENT, EVERYTHING)
        instance = (await service.register(payment(1), persistent=True)).entry.valid_instance
        await put(node, KEY, encode(instance._replace(weight=2)))
        failed = instance.changed(Reason("check_failed", "timeout"), 1, reported=Status.DOWN)
        await put(node, KEY, encode(failed))
        await put(node, KEY, encode(failed._replace(weight=2)))
        await put(node, KEY, plain())
        await put(node, KEY, plain(reason={"code": "expired"}))
        # A restore from a Consul snapshot gives its deletions the reason of the new instance.
        removal = BatchItem(KEY, ANY_REVISION, BatchAction.DELETE, reason="registered: restored")
        await node.kv.write_batch_async([removal])
        await put(node, KEY, encode(failed))
        assert await agreed_names(service, live) == [
            *("registered", "updated", "unhealthy", "updated", "updated", "updated"),
            *("deregistered", "registered"),
        ]


@on_loop
async def test_update_of_a_key_that_is_older_than_the_history(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = single(cluster)
        node = service.member
        created = await put(node, KEY, plain())
        await put(node, KEY, plain(weight=2))
        await node.write_async(CommandKind.TRIM_JOURNAL, created.to_bytes(8) + bytes(8))
        await compact(node)
        assert [each.event for each in await service.history.since(ONE)] == ["updated"]
