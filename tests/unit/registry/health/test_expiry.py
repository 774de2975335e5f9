"""Tests expiry on real members: missed heartbeats, recovery, self-preservation and leader
changes."""

from __future__ import annotations

import asyncio
import json
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.errors import TIMEOUT
from kvstore.model.instances import Instance, Reason, Status, encode
from kvstore.model.limits import VALUE_BYTES_MAX
from kvstore.model.names import (
    InstanceName,
    instance_key,
    self_preservation_key,
    settings_key,
)
from kvstore.registry import limits
from kvstore.registry.catalog import Catalog
from kvstore.registry.health.self_preservation import SelfPreservation
from kvstore.registry.registry import Registry
from kvstore.store.statemachine import ANY_REVISION, BatchAction, BatchItem
from tests.support.event_loops import SimulatedLoop, on_loop
from tests.support.sizes import nightly
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import (
    PAYMENT,
    Observer,
    beat,
    beating,
    payment,
    register,
    registry_cluster,
)
from tests.unit.store.member.nodes import get, grant, keep_alive, put

SLACK_S = 1.0
"""Allowed delay in acting on a deadline, including the commit."""


def instance(catalog: Catalog, id_: str) -> Instance:
    entry = catalog.entry(InstanceName(*PAYMENT, id_))
    assert entry is not None
    assert entry.instance is not None, entry.problem
    return entry.instance


async def opt_in(registry: Registry, **thresholds: float) -> None:
    await registry.service.set_settings(PAYMENT, {"enabled": True, **thresholds})


def statuses(catalog: Catalog) -> dict[str, Status]:
    service = catalog.service(PAYMENT)
    return {each.id: each.status for each in service.instances()} if service else {}


@on_loop
async def test_expiry_recovery_and_removal_meet_their_deadlines(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        seen = Observer(follower)
        loop = asyncio.get_running_loop()
        started = loop.time()
        [lease] = await register(follower.member, payment(1, ttl_s=1, grace_s=2))
        # The member that served the write already has it in its catalog.
        assert statuses(follower.catalog) == {"payment-1": Status.UP}
        answered = loop.time()
        await until_async(lambda: seen.when("unhealthy", "payment-1"))
        assert started + 1 <= seen.when("unhealthy", "payment-1") <= answered + 1 + SLACK_S
        down = instance(follower.catalog, "payment-1")
        assert (down.status, down.reason.code) == (Status.DOWN, "missed_heartbeat")
        assert down.reason.text == "no heartbeat for 1 s"
        # An ordinary lease keep-alive counts as a heartbeat.
        assert await keep_alive(follower.member, lease) == 3
        await until_async(lambda: seen.when("recovered", "payment-1"))
        last = loop.time()
        assert await beat(leader.member, [lease]) == [3]
        heartbeat_at = loop.time()
        await until_async(lambda: seen.when("expired", "payment-1"))
        assert last + 1 <= seen.when("unhealthy", "payment-1") <= heartbeat_at + 1 + SLACK_S
        assert last + 3 <= seen.when("expired", "payment-1") <= heartbeat_at + 3 + SLACK_S
        assert seen.events() == ["registered", "unhealthy", "recovered", "unhealthy", "expired"]
        assert await beat(leader.member, [lease]) == [0]
        assert lease not in leader.member.machine.leases
        assert follower.catalog.service(PAYMENT) is None


@on_loop
async def test_instance_at_size_limit_is_marked_down(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = cluster.registries["a"]
        small = payment(2, grace_s=20)._replace(service="web")
        large = payment(1, grace_s=20, extra={"x": ""})
        stored = (await registry.service.register(large)).entry.value
        padding = "y" * (VALUE_BYTES_MAX - len(stored) - len('"updated"again'))
        await registry.service.register(large._replace(extra={"x": padding}))
        await registry.service.register(small)
        await asyncio.sleep(1 + SLACK_S)
        for name in (large.name, small.name):
            entry = registry.catalog.entry(name)
            assert entry is not None
            assert entry.valid_instance.status is Status.DOWN, name
        assert await registry.service.heartbeat_async((), (large.name,)) != [0]
        await until_async(lambda: statuses(registry.catalog) == {"payment-1": Status.UP})


@pytest.mark.parametrize(
    ("field", "is_valid"),
    [
        (f"[{','.join(['1e15'] * 3600)}]", False),
        (f"[{','.join(['1e15'] * 3400)}]", True),
        (json.dumps("y" * (VALUE_BYTES_MAX + 800)), False),
        (json.dumps("y" * (VALUE_BYTES_MAX - 200)), True),
    ],
    ids=["too many numbers", "numbers", "too much text", "text"],
)
@on_loop
async def test_handwritten_instance_is_invalid_unless_it_can_be_marked_down(
    tmp_path: Path, field: str, is_valid: bool
) -> None:
    """It grows when it is encoded. That error discarded the whole batch of status changes."""
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = cluster.registries["a"]
        await register(registry.member, payment(1, grace_s=20))
        lease, name = await grant(registry.member, 21), InstanceName("default", "web", "hand")
        value = f'{{"address":"h","port":1,"ttl_s":1,"grace_s":20,"lease":"{lease:x}","e":{field}}}'
        await put(registry.member, instance_key(name), value.encode(), lease=lease)
        await asyncio.sleep(1 + SLACK_S)
        assert statuses(registry.catalog) == {"payment-1": Status.DOWN}
        entry = registry.catalog.entry(name)
        assert entry is not None
        if is_valid:
            assert entry.valid_instance.status is Status.DOWN
        else:
            assert "too large" in entry.problem


@on_loop
async def test_expiry_ignores_client_request_size_limit(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", max_request_bytes=500) as cluster:
        registry = cluster.registries["a"]
        # One instance was registered through a member with a higher limit.
        large = payment(1, grace_s=20, service="web", extra={"x": "y" * 600})
        await register(registry.member, large, *(payment(n, grace_s=20) for n in range(9)))
        await asyncio.sleep(1 + SLACK_S)
        assert set(statuses(registry.catalog).values()) == {Status.DOWN}
        entry = registry.catalog.entry(large.name)
        assert entry is not None
        assert entry.valid_instance.status is Status.DOWN
        assert len((await registry.service.drain(PAYMENT)).entries) == 9


@on_loop
async def test_heartbeat_during_down_write_wins(tmp_path: Path) -> None:
    """A heartbeat received while DOWN is being committed succeeds, and UP follows immediately."""
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = cluster.registries["a"]
        node, seen = registry.member, Observer(registry)
        [lease] = await register(node, payment(1, ttl_s=1, grace_s=20))
        submit, proposed, go_on = node.kv.write_batch_async, asyncio.Event(), asyncio.Event()

        async def late(items: Any, **options: Any) -> Any:
            if items:
                proposed.set()
                await go_on.wait()
            return await submit(items, **options)

        with patch.object(node.kv, "write_batch_async", late):
            await proposed.wait()
            assert await beat(node, [lease]) == [21]
            go_on.set()
            await until_async(lambda: "recovered" in seen.events())
            assert seen.events() == ["registered", "unhealthy", "recovered"]
            assert seen.when("recovered", "payment-1") - seen.when("unhealthy", "payment-1") < 0.5
            # It stays UP, and the next missed heartbeat is detected.
            await beat(node, [lease])
            await asyncio.sleep(0.5)
            assert instance(registry.catalog, "payment-1").status is Status.UP
            await until_async(lambda: seen.events()[-1] == "unhealthy")


@on_loop
async def test_heartbeat_at_the_deadline_counts(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = cluster.registries["a"]
        node, seen = registry.member, Observer(registry)
        [lease] = await register(node, payment(1, ttl_s=1, grace_s=20))
        for _ in range(3):
            await asyncio.sleep(1)
            await beat(node, [lease])
        assert seen.events() == ["registered"]


@pytest.mark.parametrize("phase_s", [0.0, 0.023, 0.051, 0.087])
@pytest.mark.parametrize("sends_heartbeat", [False, True])
@on_loop
async def test_leader_wakes_at_each_deadline(
    tmp_path: Path, phase_s: float, sends_heartbeat: bool
) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        leader, seen = await cluster.leader(), Observer(await cluster.follower())
        await asyncio.sleep(1 + phase_s)
        leases = await register(leader.member, payment(1, ttl_s=2, grace_s=1))
        if sends_heartbeat:
            await asyncio.sleep(0.73)
            await beat(leader.member, leases)
        last = asyncio.get_running_loop().time()
        await until_async(lambda: seen.when("expired", "payment-1"))
        assert 0 <= seen.when("unhealthy", "payment-1") - (last + 2) < 0.025
        assert 0 <= seen.when("expired", "payment-1") - (last + 3) < 0.025


@on_loop
async def test_heartbeats_keep_an_instance_up_and_out_of_the_log(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        follower = await cluster.follower()
        seen = Observer(follower)
        leases = await register(follower.member, payment(1), payment(2))
        revision = follower.member.revision
        async with beating(follower.member, leases):
            await asyncio.sleep(2.5)
        assert seen.events() == ["registered", "registered"]
        assert follower.member.revision == revision


@on_loop
async def test_leader_change_restarts_deadlines(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        old = await cluster.leader()
        loop = asyncio.get_running_loop()
        await register(old.member, payment(1, ttl_s=2, grace_s=1))
        await asyncio.sleep(1.0)
        heir = await cluster.follower()
        seen = Observer(heir)
        requested = loop.time()
        await old.member.cluster.move_leader(heir.member.member_id, 5.0)
        await put(heir.member, b"committed")
        led = loop.time()
        await until_async(lambda: seen.when("expired", "payment-1"))
        assert requested + 2 <= seen.when("unhealthy", "payment-1") <= led + 2 + SLACK_S
        assert requested + 3 <= seen.when("expired", "payment-1") <= led + 3 + SLACK_S


@on_loop
async def test_new_leader_first_applies_previous_decisions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        old = await cluster.leader()
        others = [each for each in cluster.registries.values() if each is not old]
        seen = Observer(others[0])
        await register(old.member, payment(1, ttl_s=1, grace_s=3))
        await until_async(lambda: seen.when("registered", "payment-1"))
        network = cluster.nodes.network
        submit = old.member.kv.write_batch_async

        async def submit_and_isolate(items: Any, **more: Any) -> Any:
            if items:  # The followers store the entry but do not learn that it is committed.
                network.without_commit_updates |= {each.member.member_id for each in others}
                old.catalog.follow(
                    "test", lambda _: network.isolate(old.member.member_id), events_only=True
                ).start()
            return await submit(items, **more)

        monkeypatch.setattr(old.member.kv, "write_batch_async", submit_and_isolate)
        await until_async(lambda: network.cuts)
        network.without_commit_updates.clear()
        assert seen.events() == ["registered"]
        await until_async(lambda: seen.when("expired", "payment-1"))
        assert seen.events() == ["registered", "unhealthy", "expired"]


@on_loop
async def test_new_leader_resumes_expiry(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        old = await cluster.leader()
        other = await cluster.follower()
        seen = Observer(other)
        await register(old.member, payment(1, ttl_s=1, grace_s=3))
        await until_async(lambda: seen.when("unhealthy", "payment-1"))
        await old.stop()
        await old.member.stop()
        led = asyncio.get_running_loop().time()
        await until_async(lambda: seen.when("expired", "payment-1"))
        # The instance gets its full TTL and grace period again, without a second DOWN event.
        assert seen.when("expired", "payment-1") >= led + 3.5
        assert [event for event in seen.events() if event != "registered"] == [
            "unhealthy",
            "expired",
        ]


@on_loop
async def test_client_leases_expire_as_in_etcd(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        seen = Observer(registry)
        lease = await grant(registry.member, 1)
        value = b'{"address":"10.0.0.9","port":80,"ttl_s":1,"grace_s":60}'
        await put(registry.member, b"/kvstore/services/default/payment/by-hand", value, lease)
        assert instance(registry.catalog, "by-hand").status is Status.UP
        await until_async(lambda: seen.when("expired", "by-hand"))
        assert seen.events() == ["registered", "expired"]


def _all_stale(catalog: Catalog, count: int) -> bool:
    service = catalog.service(PAYMENT)
    if service is None:
        return False
    return sum(each.stale and each.status is Status.UP for each in service.instances()) == count


@on_loop
async def test_mass_expiry_is_held_until_operator_confirms(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        await opt_in(await cluster.leader())
        leader, follower = await cluster.leader(), await cluster.follower()
        leases = await register(leader.member, *(payment(n, grace_s=0) for n in range(10)))
        async with beating(follower.member, leases[7:]):
            await until_async(lambda: _all_stale(follower.catalog, 7))
            note = follower.catalog.self_preservation[PAYMENT].fields
            assert (note["silent"], note["of"], note["state"]) == (7, 10, "holding")
            assert (await get(follower.member, self_preservation_key(PAYMENT))).count == 1
            # Neither grace periods nor leases expire during the hold, and heartbeats still work.
            await asyncio.sleep(1.5)
            assert _all_stale(follower.catalog, 7)
            async with beating(leader.member, leases[:1]):
                await until_async(lambda: _all_stale(follower.catalog, 6))
                data = json.dumps(
                    {**follower.catalog.self_preservation[PAYMENT].fields, "state": "confirmed"}
                )
                seen = Observer(follower)
                confirm = BatchItem(
                    self_preservation_key(PAYMENT),
                    ANY_REVISION,
                    BatchAction.PUT_KEEP,
                    data.encode(),
                )
                await follower.member.kv.write_batch_async([confirm])
                await until_async(lambda: PAYMENT not in follower.catalog.self_preservation)
                await until_async(lambda: len(statuses(follower.catalog)) == 4)
                assert seen.events("payment-1") == ["unhealthy", "expired"]


@on_loop
async def test_confirmed_instances_are_removed_despite_grace_period(
    tmp_path: Path,
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        await opt_in(await cluster.leader())
        registry = await cluster.leader()
        seen = Observer(registry)
        await register(registry.member, *(payment(n, grace_s=3600) for n in range(3)))
        await until_async(lambda: _all_stale(registry.catalog, 3))
        await until_async(lambda: PAYMENT in registry.catalog.self_preservation)
        data = json.dumps(
            {**registry.catalog.self_preservation[PAYMENT].fields, "state": "confirmed"}
        )
        await registry.member.kv.write_batch_async(
            [
                BatchItem(
                    self_preservation_key(PAYMENT),
                    ANY_REVISION,
                    BatchAction.PUT_KEEP,
                    data.encode(),
                )
            ]
        )
        await until_async(lambda: not statuses(registry.catalog))
        for number in range(3):
            assert seen.events(f"payment-{number}")[-2:] == ["unhealthy", "expired"]
            down, removed = (
                seen.when(word, f"payment-{number}") for word in ("unhealthy", "expired")
            )
            assert removed - down >= 1.0, "watchers must see DOWN first"


@on_loop
async def test_removal_names_the_confirmation_after_a_later_change(tmp_path: Path) -> None:
    """An override replaces the instance's reason, but no grace period has passed."""
    async with registry_cluster(tmp_path, "a") as cluster:
        await opt_in(await cluster.leader())
        registry = await cluster.leader()
        seen, name = Observer(registry), InstanceName(*PAYMENT, "payment-0")
        await register(registry.member, *(payment(n, grace_s=3600) for n in range(3)))
        await until_async(lambda: _all_stale(registry.catalog, 3))
        await until_async(lambda: PAYMENT in registry.catalog.self_preservation)
        await registry.service.end_self_preservation(PAYMENT, confirm=True)
        await until_async(lambda: seen.when("unhealthy", name.id))
        await registry.service.override(name, Status.OUT_OF_SERVICE)
        await until_async(lambda: not statuses(registry.catalog))
        removal = (await registry.history.since(name))[-1]
        assert removal.reason.text == "no heartbeat, and an operator confirmed that it is gone"


@on_loop
async def test_self_preservation_ends_when_instances_recover(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        await opt_in(await cluster.leader())
        registry = await cluster.leader()
        seen = Observer(registry)
        leases = await register(registry.member, *(payment(n, grace_s=5) for n in range(4)))
        await until_async(lambda: _all_stale(registry.catalog, 4))
        async with beating(registry.member, leases):
            await until_async(lambda: _all_stale(registry.catalog, 0))
            await until_async(lambda: PAYMENT not in registry.catalog.self_preservation)
            assert set(statuses(registry.catalog).values()) == {Status.UP}
        assert seen.events("payment-0")[:2] == ["registered", "updated"]


@on_loop
async def test_deleting_record_lifts_self_preservation_and_restarts_grace_period(
    tmp_path: Path,
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        await opt_in(await cluster.leader())
        registry = await cluster.leader()
        seen = Observer(registry)
        await register(registry.member, *(payment(n, grace_s=1) for n in range(3)))
        await until_async(lambda: _all_stale(registry.catalog, 3))
        await until_async(lambda: PAYMENT in registry.catalog.self_preservation)
        await asyncio.sleep(1.2)
        lifted = asyncio.get_running_loop().time()
        await registry.member.kv.write_batch_async(
            [BatchItem(self_preservation_key(PAYMENT), ANY_REVISION, BatchAction.DELETE)]
        )
        await until_async(lambda: seen.when("unhealthy", "payment-2"))
        await until_async(lambda: seen.when("expired", "payment-2"))
        assert seen.when("expired", "payment-2") >= lifted + 1


@on_loop
async def test_self_preservation_survives_leader_change(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        await opt_in(await cluster.leader())
        old, heir = await cluster.leader(), await cluster.follower()
        await register(old.member, *(payment(n, grace_s=0) for n in range(3)))
        await until_async(lambda: _all_stale(heir.catalog, 3))
        since = heir.catalog.self_preservation[PAYMENT].fields["since"]
        ahead_ms = heir.member.wall_ms() + 3_600_000
        with patch.object(heir.member, "wall_ms", lambda: ahead_ms):
            await old.member.cluster.move_leader(heir.member.member_id, 5.0)
            await asyncio.sleep(2.5)
        assert _all_stale(heir.catalog, 3)
        note = heir.catalog.self_preservation[PAYMENT].fields
        assert (note["since"], note["held_by"]) == (since, heir.member.config.name)


@pytest.mark.patches
@on_loop
async def test_new_leader_continues_a_hold_that_is_longer_than_the_default(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        old, heir = await cluster.leader(), await cluster.follower()
        await opt_in(old, hold_s=3600)
        await register(old.member, *(payment(n, grace_s=0) for n in range(3)))
        await until_async(lambda: _all_stale(heir.catalog, 3))
        with patch.object(
            SelfPreservation, "resume", autospec=True, side_effect=SelfPreservation.resume
        ) as resume:
            await old.member.cluster.move_leader(heir.member.member_id, 5.0)
            await until_async(lambda: resume.called)
        assert resume.call_args.args[0].until - heir.member.clock() == pytest.approx(3600, abs=60)


@on_loop
async def test_stale_self_preservation_record_is_deleted(tmp_path: Path) -> None:
    """The record's write timed out, self-preservation ended, and then the write was committed."""
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        [lease] = await register(registry.member, payment(1, ttl_s=20))
        assert await beat(registry.member, [lease])
        await put(
            registry.member, self_preservation_key(PAYMENT), b'{"state":"holding","silent":3}'
        )
        assert PAYMENT in registry.catalog.self_preservation
        await until_async(lambda: PAYMENT not in registry.catalog.self_preservation)
        assert statuses(registry.catalog) == {"payment-1": Status.UP}


@on_loop
async def test_instances_stay_held_if_self_preservation_reengages_before_release_is_written(
    tmp_path: Path,
) -> None:
    """No write succeeded in between, so readers see one uninterrupted hold."""
    async with registry_cluster(tmp_path, "a") as cluster:
        await opt_in(await cluster.leader())
        registry = await cluster.leader()
        node, seen = registry.member, Observer(registry)
        leases = await register(node, *(payment(n, grace_s=1) for n in range(6)))
        with ExitStack() as meanwhile:
            async with beating(node, leases[4:]):
                await until_async(lambda: _all_stale(registry.catalog, 4))
                await until_async(lambda: PAYMENT in registry.catalog.self_preservation)
                self_preservation = registry._expiry._services[PAYMENT].self_preservation

                async def rejected(*_: Any, **__: Any) -> Any:
                    raise TIMEOUT

                meanwhile.enter_context(patch.object(node.kv, "write_batch_async", rejected))
                async with beating(node, leases[2:4]):
                    await until_async(lambda: not self_preservation.engaged)
                    await asyncio.sleep(1.5)  # The other two instances' grace period elapses.
            await until_async(lambda: self_preservation.engaged)
        await until_async(lambda: _all_stale(registry.catalog, 6))
        await asyncio.sleep(2)
        assert _all_stale(registry.catalog, 6)
        assert "unhealthy" not in seen.events()


@on_loop
async def test_self_preservation_holds_instances_whose_down_write_is_pending(
    tmp_path: Path,
) -> None:
    """Both missed their heartbeats before the window. The one that is already DOWN stays so."""
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, catalog = registry.member, registry.catalog
        await opt_in(registry, window_s=0.3)
        leases = await register(node, *(payment(n, grace_s=60) for n in range(5)))
        down, pending = (payment(n).id for n in range(2))
        with ExitStack() as meanwhile:
            async with beating(node, leases[2:]):
                async with beating(node, leases[1:2]):
                    await until_async(lambda: instance(catalog, down).silent)
                meanwhile.enter_context(
                    patch.object(node.kv, "write_batch_async", side_effect=TIMEOUT)
                )
                await until_async(lambda: registry._expiry._liveness.is_silent(leases[1]))
            await until_async(lambda: registry._expiry._is_engaged(PAYMENT))
        await until_async(lambda: instance(catalog, payment(4).id).stale)
        assert instance(catalog, pending).stale
        assert [id_ for id_, it in statuses(catalog).items() if it is Status.DOWN] == [down]
        async with beating(node, leases[2:]):  # Their recovery ends the hold.
            await until_async(lambda: PAYMENT not in catalog.self_preservation)
            await until_async(lambda: statuses(catalog)[pending] is Status.DOWN)
            assert not instance(catalog, pending).stale


@on_loop
async def test_repeated_holds_do_not_keep_a_dead_instance_forever(tmp_path: Path) -> None:
    """Only deletions succeed, as on a full disk, so the instance is never marked DOWN."""
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        node, seen, loop = registry.member, Observer(registry), asyncio.get_running_loop()
        await opt_in(registry, window_s=5, hold_s=5)
        leases = await register(node, *(payment(n, grace_s=4) for n in range(4)))
        write = node.kv.write_batch_async

        async def deletions_only(items: list[BatchItem], **options: Any) -> Any:
            if any(each.action != BatchAction.DELETE for each in items):
                raise TIMEOUT
            return await write(items, **options)

        limit = loop.time() + 1 + 5 + 5 + limits.HOLD_AGAIN_S
        with patch.object(node.kv, "write_batch_async", deletions_only):
            async with beating(node, leases[1:], every_s=3):  # Each gap starts a hold.
                await asyncio.sleep(limit - loop.time())
                assert not seen.when("expired", "payment-0")
                await asyncio.sleep(5 + 4 + SLACK_S)
        assert seen.when("expired", "payment-0")
        assert len(statuses(registry.catalog)) == 3


@on_loop
async def test_reregistration_counts_as_heartbeat(tmp_path: Path) -> None:
    """The heartbeat went to the previous leader, but this one commits the write."""
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        seen = Observer(registry)
        await register(registry.member, payment(1, ttl_s=1, grace_s=20))
        await until_async(lambda: seen.when("unhealthy", "payment-1"))
        entry = registry.catalog.entry(InstanceName(*PAYMENT, "payment-1"))
        assert entry is not None
        again = entry.valid_instance.changed(
            Reason("recovered"), registry.member.wall_ms(), silent=False
        )
        item = BatchItem(
            instance_key(entry.name), entry.revision, BatchAction.PUT_KEEP, encode(again)
        )
        await registry.member.kv.write_batch_async([item])
        back = seen.when("recovered", "payment-1")
        assert back
        await until_async(lambda: seen.when("unhealthy", "payment-1") > back)
        assert back + 1 <= seen.when("unhealthy", "payment-1") <= back + 1 + SLACK_S


@on_loop
async def test_paused_leader_does_not_expire_instances(tmp_path: Path) -> None:
    """Simulates SIGSTOP and SIGCONT: heartbeats sent during the pause arrive just after it."""
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = cluster.registries["a"]
        seen = Observer(registry)
        leases = await register(registry.member, payment(1, ttl_s=2, grace_s=1))
        await asyncio.sleep(1)
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimulatedLoop)
        loop.skip(60)
        await asyncio.sleep(0.5)
        assert await beat(registry.member, leases) == [3]
        heartbeat_at = loop.time()
        await until_async(lambda: seen.when("expired", "payment-1"))
        assert seen.events() == ["registered", "unhealthy", "expired"]
        assert heartbeat_at + 2 <= seen.when("unhealthy", "payment-1") <= heartbeat_at + 2 + SLACK_S


@on_loop
async def test_overwritten_instance_expires_with_its_lease(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = cluster.registries["a"]
        [lease] = await register(registry.member, payment(1, ttl_s=1, grace_s=2))
        await asyncio.sleep(0.3)
        await put(registry.member, instance_key(payment(1).name), b"no instance", lease)
        await asyncio.sleep(10)
        assert registry.catalog.service(PAYMENT) is None
        assert registry.member.leases.ids() == []


@on_loop
async def test_settings_disable_self_preservation(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        await put(registry.member, settings_key(PAYMENT), b'{"guard":{"enabled":false}}')
        await register(registry.member, *(payment(n, extra={"eureka": {}}) for n in range(5)))
        await until_async(lambda: set(statuses(registry.catalog).values()) == {Status.DOWN})
        await until_async(lambda: registry.catalog.instances == 0)


@on_loop
async def test_few_missed_heartbeats_do_not_trigger_self_preservation(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        await opt_in(await cluster.leader())
        registry = await cluster.leader()
        leases = await register(registry.member, *(payment(n, grace_s=1) for n in range(10)))
        async with beating(registry.member, leases[2:]):
            await until_async(lambda: registry.catalog.instances == 8)
            assert not registry.catalog.self_preservation


@pytest.mark.patches
@on_loop
async def test_log_time_advances_while_there_are_instances(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        with patch.object(limits, "CLOCK_STEP_S", 0.2):
            await register(registry.member, payment(1, ttl_s=600))
            first, revision = registry.member.machine.clock_ms, registry.member.revision
            await until_async(lambda: registry.member.machine.clock_ms > first + 500)
            assert registry.member.revision == revision
            assert abs(registry.member.machine.clock_ms - registry.member.wall_ms()) < 2_000


@pytest.mark.integration
@pytest.mark.parametrize("count", [500, nightly(3_000)])
@on_loop
async def test_many_instances_expire_in_full_batches(count: int, tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        many = [payment(n, ttl_s=2, grace_s=3, service="many") for n in range(count)]
        for at in range(0, count, 1_000):
            await register(registry.member, *many[at : at + 1_000])
        first = registry.member.revision
        await until_async(lambda: registry.catalog.instances == 0, timeout_s=60.0)
        assert len(registry.member.machine.leases) == 0
        # Two changes per instance, almost all in full entries.
        full = 2 * count // limits.WRITE_BATCH_ITEMS
        assert full <= registry.member.revision - first <= full + 2 + count // 160


@pytest.mark.patches
@on_loop
async def test_self_preservation_counts_all_due_instances_before_writing(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        await opt_in(await cluster.leader())
        registry = await cluster.leader()
        seen = Observer(registry)
        # Evaluating 1% of them at a time would never reach the threshold.
        with patch.object(limits, "DEADLINES_PER_ITERATION", 2):
            lately = [payment(n, ttl_s=1, grace_s=60) for n in range(200)]
            leases = await register(registry.member, *lately)
            await beat(registry.member, leases)  # gives all of them the same deadline
            await until_async(lambda: _all_stale(registry.catalog, 200), timeout_s=20.0)
        assert "unhealthy" not in seen.events()
