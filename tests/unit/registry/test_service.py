"""Tests the registry API: registration, heartbeats, status, drain and lookups."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.errors import Code, EtcdError
from kvstore.model.checks.spec import Check, TcpProbe
from kvstore.model.instances import Instance, Status, ValidationError, decode
from kvstore.model.names import InstanceName, ServiceName, instance_key, self_preservation_key
from kvstore.pb.rpc_pb2 import AlarmRequest
from kvstore.registry.selection import EVERYTHING, HEALTHY, HealthFilter, Selection
from kvstore.registry.service import RegistryService
from kvstore.store.statemachine import MEMBER
from kvstore.store.statemachine.command import CommandKind
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.registry.cluster import PAYMENT, Observer, payment, registry_cluster
from tests.unit.store.member.nodes import get, grant, keep_alive, put

ONE = InstanceName(*PAYMENT, "payment-1")


def slow(number: int = 1, **fields: Any) -> Instance:
    """Returns an instance whose TTL outlasts the test."""
    return payment(number, ttl_s=20, grace_s=30, **fields)


async def names(service: RegistryService, selection: Selection = HEALTHY) -> list[str]:
    response = await service.instances(PAYMENT, selection)
    return [entry.name.id for entry in response.entries]


@on_loop
async def test_registration_is_idempotent_and_updates_reuse_the_lease(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        first = await service.register(slow())
        assert first.created
        again = await service.register(slow())
        assert not again.created
        assert again.entry.revision == first.entry.revision
        moved = await service.register(slow(version="2"))
        assert not moved.created
        assert (moved.entry.lease, moved.entry.created) == (first.entry.lease, first.entry.created)
        assert moved.entry.revision == first.entry.revision + 1
        assert moved.entry.valid_instance.registered_ms == first.entry.valid_instance.registered_ms
        # A different total TTL needs a new lease, and the old one is revoked.
        other = await service.register(slow(version="2")._replace(grace_s=40))
        assert other.entry.lease != first.entry.lease
        assert await service.heartbeat_async([first.entry.lease, other.entry.lease]) == [0, 20]
        # The returned entry matches the stored one.
        (kv,) = (await get(service.member, instance_key(ONE))).kvs
        assert kv.mod_revision == other.entry.revision
        assert (kv.value, kv.lease) == (other.entry.value, other.entry.lease)
        assert decode(kv.value, ONE).version == "2"


@on_loop
async def test_heartbeats_do_not_renew_another_process_with_the_same_id(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        first = (await service.register(slow())).entry
        other = (await service.register(slow()._replace(address="10.0.9.9"))).entry
        assert await service.heartbeat_async([first.lease, other.lease]) == [0, 20], (
            "the first process must register again"
        )
        next_port = slow()._replace(address="10.0.9.9", ports={"http": 8081})
        assert (await service.register(next_port)).entry.lease != other.lease
        assert len(service.member.leases.ids()) == 1


@on_loop
async def test_default_id_identifies_instance_by_address_and_port(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        requested = slow()._replace(id="", ttl_s=0)
        first, second = [await service.register(requested) for _ in range(2)]
        assert first.entry.name == second.entry.name
        assert (first.created, second.created) == (True, False)
        elsewhere = requested._replace(ports={"main": requested.port + 1})
        assert (await service.register(elsewhere)).created
        assert len(await names(service)) == 2
        prefix, _, digits = first.entry.name.id.rpartition("-")
        assert (prefix, len(digits), int(digits, 16) > 0) == ("payment", 16, True)
        assert first.entry.valid_instance.ttl_s == 10


@on_loop
async def test_port_in_address_is_the_main_port(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        for address, ports in (
            ("10.0.0.1:80", {}),
            ("10.0.0.1:80", {"http": 80}),
            ("[::1]:80", {}),
        ):
            requested = slow()._replace(address=address, ports=ports)
            stored = (await service.register(requested)).entry.valid_instance
            assert (stored.address, stored.port) == (address[:-3].strip("[]"), 80)


@pytest.mark.integration
@on_loop
async def test_persistent_instance_needs_no_heartbeats(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        first = (await service.register(slow())).entry
        assert first.owned
        observer = Observer(cluster.registries["a"])
        await asyncio.sleep(1)
        persistent = (await service.register(slow(), persistent=True)).entry
        assert (persistent.lease, persistent.valid_instance.ttl_s, persistent.owned) == (
            0,
            0,
            False,
        )
        assert service.member.leases.ids() == [], "its former lease must be revoked"
        assert observer.wakes == 1, "no subscriber may see it missing"
        again = await service.register(slow(), persistent=True)
        assert (again.created, again.entry.revision) == (False, persistent.revision)
        await asyncio.sleep(slow().ttl_s + slow().grace_s + 5)
        assert service.catalog.entry(ONE) is not None
        await service.override(ONE, Status.OUT_OF_SERVICE)
        watched = (await service.register(slow())).entry
        assert watched.owned
        assert watched.valid_instance.override is Status.OUT_OF_SERVICE
        without_port = slow()._replace(id="db", ports={"main": 0})
        assert (
            await service.register(without_port, persistent=True, portless=True)
        ).entry.valid_instance.port == 0
        with pytest.raises(ValidationError, match="cannot be persistent"):
            await service.register(slow()._replace(checks=(Check(TcpProbe()),)), persistent=True)


BAD: dict[str, tuple[dict[str, Any], str]] = {
    "port twice": (
        {"address": "a:80", "ports": {"x": 81}},
        "has port 80, but the main port is 81",
    ),
    "two colons": ({"address": "a:b:80"}, r"write an IPv6 address as \[address\]:port"),
    "no number": ({"address": "a:http"}, "invalid port in 'a:http'"),
    "no port": ({"ports": {}}, "instance has no port"),
    "port 0": ({"ports": {"http": 0}}, "invalid port http=0"),
    "huge port": ({"ports": {"http": 70_000}}, "invalid port http=70000"),
    "negative ttl": ({"ttl_s": -1}, "invalid TTL -1 s"),
    "huge ttl": ({"ttl_s": 10**9}, "invalid TTL 1000000000 s"),
    "no service": ({"service": ""}, "service name is required"),
    "service": ({"service": "Pay_ment"}, "not a DNS label"),
    "long service": ({"service": "a" * 64}, "too long: 64 characters"),
    "namespace": ({"namespace": "-x"}, "not a DNS label"),
    "id": ({"id": "a b"}, "invalid instance ID 'a b'"),
    "metadata": ({"metadata": {"k": "x" * 1_000_000}}, "metadata is too large: 1000001 bytes"),
    "address": ({"address": ""}, "instance has no address"),
    "value": ({"extra": {"x": "y" * 70_000}}, "limit 65536"),
}


@on_loop
async def test_invalid_input_is_rejected_and_stores_nothing(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        before = service.member.revision
        for what, (fields, message) in BAD.items():
            with pytest.raises(ValidationError, match=message):
                await service.register(slow()._replace(**fields))
            assert service.member.revision == before, what
        with pytest.raises(EtcdError, match="there is no namespace 'nowhere'") as raised:
            await service.register(slow()._replace(namespace="nowhere"))
        assert raised.value.code is Code.NOT_FOUND
        with pytest.raises(ValidationError, match="limit 512"):
            await service.deregister(ONE, "x" * 513)
        assert service.member.revision == before
        assert service.member.leases.ids() == []


@on_loop
async def test_concurrent_registrations_and_changes(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        outcomes = await asyncio.gather(*(service.register(slow()) for _ in range(20)))
        assert sum(each.created for each in outcomes) == 1
        assert len({each.entry.lease for each in outcomes}) == 1
        states = [Status.UP, Status.DEGRADED, Status.OUT_OF_SERVICE]
        results = await asyncio.gather(
            *(service.override(ONE, states[i % 3]) for i in range(4)), return_exceptions=True
        )
        for result in results:
            assert not isinstance(result, Exception)


@on_loop
async def test_heartbeats_return_ttls_and_ignore_other_leases(
    tmp_path: Path,
) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        one = (await service.register(slow())).entry
        two = (await service.register(slow(2))).entry
        foreign = await grant(service.member, 60)
        unknown = InstanceName(*PAYMENT, "missing")
        revision = service.member.revision
        ttls = await service.heartbeat_async([one.lease, foreign, 77, two.lease], [ONE, unknown])
        assert ttls == [20, 0, 0, 20, 20, 0]
        assert await service.heartbeat_async([], []) == []
        assert service.member.revision == revision
        assert await keep_alive(service.member, foreign) == 60
        await service.deregister(ONE)
        assert await service.heartbeat_async([one.lease, two.lease], [ONE]) == [0, 20, 0]


@on_loop
async def test_status_override_release_and_drain(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        await service.register(slow())
        await service.register(slow(2))
        out = await service.override(ONE, Status.OUT_OF_SERVICE, "a new disk")
        assert (out.valid_instance.status, out.valid_instance.reason) == (
            Status.OUT_OF_SERVICE,
            ("overridden", "a new disk"),
        )
        # The override survives heartbeats, reports and re-registration.
        await service.heartbeat_async([out.lease])
        assert (
            await service.report(ONE, Status.DEGRADED)
        ).valid_instance.status is Status.OUT_OF_SERVICE
        assert (await service.register(slow())).entry.valid_instance.status is Status.OUT_OF_SERVICE
        assert await names(service) == ["payment-2"]
        assert (await service.override(ONE, None)).valid_instance.status is Status.UP
        drained = await service.drain(PAYMENT, text="maintenance")
        assert [each.valid_instance.status for each in drained.entries] == [Status.DRAINING] * 2
        assert len({each.revision for each in drained.entries}) == 1, "one change"
        assert await names(service) == []
        assert (await service.drain(PAYMENT)).entries[0].revision == drained.entries[0].revision
        back = await service.drain(PAYMENT, undo=True)
        assert [each.valid_instance.status for each in back.entries] == [Status.UP] * 2
        # Undoing a drain does not clear other overrides.
        await service.override(ONE, Status.OUT_OF_SERVICE)
        await service.drain(PAYMENT, undo=True)
        assert await names(service) == ["payment-2"]
        for call in (
            service.drain(PAYMENT, "missing"),
            service.drain(ServiceName("default", "missing")),
            service.report(InstanceName(*PAYMENT, "missing"), Status.UP),
        ):
            with pytest.raises(EtcdError) as raised:
                await call
            assert raised.value.code is Code.NOT_FOUND


@on_loop
async def test_worst_check_result_determines_status(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        await service.register(slow(reported=Status.STARTING))

        async def found(name: str, status: Status) -> Instance:
            entry = await service.check_result(ONE, status, {"name": name, "output": "…"})
            return entry.valid_instance

        assert (await found("http", Status.UP)).status is Status.UP
        assert (await found("disk", Status.DOWN)).status is Status.DOWN
        still = await found("http", Status.DEGRADED)
        assert still.status is Status.DOWN
        assert still.check is not None
        assert {n: r["status"] for n, r in still.check["results"].items()} == {
            "http": "DEGRADED",
            "disk": "DOWN",
        }
        well = await found("disk", Status.UP)
        assert (well.status, well.reason.code) == (Status.DEGRADED, "check_failed")
        revision = service.member.revision
        await found("disk", Status.UP)
        assert service.member.revision == revision, "new output alone must not be written"
        await service.report(ONE, Status.DRAINING)
        assert (await found("http", Status.UP)).status is Status.DRAINING
        with pytest.raises(ValidationError, match="invalid check status"):
            await found("http", Status.OUT_OF_SERVICE)


@on_loop
async def test_deregistration_returns_the_removed_entry(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        old = (await service.register(slow())).entry
        entry = (await service.register(slow(version="2"))).entry
        assert (await service.deregister(ONE, only_at=old.revision)).last is None
        removed = await service.deregister(ONE, "moved", only_at=entry.revision)
        assert removed.last is not None
        assert (removed.last.value, removed.acknowledged) == (entry.value, None)
        assert (await service.deregister(ONE)).last is None
        assert service.member.leases.ids() == []
        (*_, last) = await service.history.since(ONE)
        assert (last.event, last.reason) == ("deregistered", ("deregistered", "moved"))


@on_loop
async def test_selections(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        await service.register(slow(1, zone="west", tags=("a", "b"), version="1"))
        await service.register(slow(2, zone="east", tags=("a",), version="2"))
        await service.register(slow(3, zone="east", reported=Status.STARTING, version="2"))
        await service.register(slow(4, zone="", reported=Status.UNKNOWN))
        assert await names(service) == ["payment-1", "payment-2"]
        assert await names(service, EVERYTHING) == [f"payment-{i}" for i in (1, 2, 3, 4)]
        assert await names(service, Selection(tags=("b", "a"))) == ["payment-1"]
        assert await names(service, Selection(version="2")) == ["payment-2"]
        assert await names(service, Selection(prefer_zone="east")) == ["payment-2", "payment-1"]
        near = Selection(prefer_zone="east", only_preferred=True)
        assert await names(service, near) == ["payment-2"]
        far = Selection(prefer_zone="north", only_preferred=True)
        assert await names(service, far) == ["payment-1", "payment-2"]
        unknown = Selection(unknown_is_healthy=True)
        assert await names(service, unknown) == ["payment-1", "payment-2", "payment-4"]
        fall_back = Selection(HealthFilter.HEALTHY_OR_ELSE_ALL)
        assert not (await service.instances(PAYMENT, fall_back)).fell_back
        await service.drain(PAYMENT)
        response = await service.instances(PAYMENT, fall_back)
        assert (response.fell_back, len(response.entries)) == (True, 4)


@on_loop
async def test_lists_namespaces_settings_and_invalid_keys(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        assert await service.create_namespace("team")
        assert not await service.create_namespace("team")
        assert not await service.create_namespace("default")
        await service.register(slow(1, tags=("x",), version="1"))
        await service.register(slow(2, reported=Status.DEGRADED))
        await service.register(slow()._replace(namespace="team"))
        await put(service.member, b"/kvstore/services/default/payment/odd", b"not JSON")
        await put(service.member, b"/kvstore/services/default/payment/too/deep", b"{}")
        (summary,) = await service.services("default", "pay")
        assert (summary.instances, summary.routable) == (2, 2)
        assert summary.by_status == {"UP": 1, "DEGRADED": 1}
        assert (summary.tags, summary.versions) == (["x"], ["1"])
        assert [each.name.namespace for each in await service.services()] == ["default", "team"]
        # A service may have the same name as another namespace.
        await put(service.member, b"/kvstore/services/default/team/odd/key", b"{}")
        assert (len(service.invalid_keys()), service.invalid_keys("team")) == (2, {})
        assert len(service.invalid_keys("default")) == 2
        response = await service.instances(PAYMENT)
        assert [key.rpartition(b"payment/")[2] for key in sorted(response.invalid_keys)] == [
            b"odd",
            b"too/deep",
        ]
        assert "not JSON" in response.invalid_keys[b"/kvstore/services/default/payment/odd"]
        with pytest.raises(EtcdError, match="is not empty: it has instances of team/payment"):
            await service.delete_namespace("team")
        await service.deregister(InstanceName("team", "payment", "payment-1"))
        assert await service.delete_namespace("team")
        assert not await service.delete_namespace("team")
        with pytest.raises(EtcdError, match="there is no namespace"):
            await service.instances(ServiceName("team", "payment"))
        settings = await service.set_settings(PAYMENT, {"percent": 80})
        assert (settings.percent, settings.enabled) == (80, None)
        assert service.catalog.settings(PAYMENT).percent == 80
        assert service.catalog.has_settings(PAYMENT)
        with pytest.raises(ValidationError, match="percent must be between 0 and 100"):
            await service.set_settings(PAYMENT, {"percent": 180})
        await service.set_settings(PAYMENT, {})
        assert not service.catalog.has_settings(PAYMENT)


@on_loop
async def test_ending_self_preservation_updates_its_record(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = cluster.registries["a"]
        service = registry.service
        # Stop the expiry manager, which would delete this stale record.
        await registry._expiry.stop()
        assert await service.end_self_preservation(PAYMENT, confirm=True) == 0
        note = {"silent": 4, "of": 5, "state": "holding"}
        await put(service.member, self_preservation_key(PAYMENT), json.dumps(note).encode())
        assert await service.end_self_preservation(PAYMENT, confirm=True) == 4
        (kv,) = (await get(service.member, self_preservation_key(PAYMENT))).kvs
        assert json.loads(kv.value) == {**note, "state": "confirmed"}
        assert await service.end_self_preservation(PAYMENT, confirm=False) == 4
        assert not (await get(service.member, self_preservation_key(PAYMENT))).kvs


@on_loop
async def test_explanations(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as cluster:
        service = cluster.registries["a"].service
        await service.register(slow(tags=("x",)))
        well = await service.explain(ONE)
        assert well.routable
        assert all(finding.passes for finding in well.findings)
        assert [each.rule for each in well.findings] == [
            "registered",
            "lease",
            "heartbeat",
            "override",
            "reported",
            "check",
            "guard",
            "selection",
        ]
        assert well.verdict == "default/payment/payment-1 receives traffic: it is UP"
        assert not (await service.explain(ONE, Selection(tags=("y",)))).findings[-1].passes
        missing = {"name": "http", "output": "HTTP 404\nno such page"}
        await service.check_result(ONE, Status.STARTING, missing)
        assert (await service.explain(ONE)).verdict == (
            "default/payment/payment-1 receives no traffic: it is STARTING (check: http: STARTING "
            "HTTP 404)"
        )
        await service.check_result(ONE, Status.UP, missing)
        await service.override(ONE, Status.OUT_OF_SERVICE, "disk")
        out = await service.explain(ONE)
        assert not out.routable
        assert "override: an operator set OUT_OF_SERVICE" in out.verdict
        assert [what.event for what in out.recent][::3] == ["updated", "registered"]
        await service.deregister(ONE, "moved")
        removed = await service.explain(ONE)
        assert removed.entry is None
        assert "removed at" in removed.verdict
        assert "deregistered: moved" in removed.verdict
        await put(service.member, instance_key(ONE), b"[]")
        assert "stored value is invalid" in (await service.explain(ONE)).verdict
        with pytest.raises(EtcdError) as raised:
            await service.explain(InstanceName(*PAYMENT, "never"))
        assert raised.value.code is Code.NOT_FOUND


@on_loop
async def test_three_members_agree_and_read_without_a_quorum(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        follower = await cluster.follower()
        entry = (await follower.service.register(slow())).entry
        # The member that served the write has it; the others need a linearizable read.
        assert await names(follower.service) == ["payment-1"]
        for registry in cluster.registries.values():
            response = await registry.service.instances(PAYMENT, linearizable=True)
            (found,) = response.entries
            assert (found.value, found.revision, found.lease, found.created) == (
                entry.value,
                entry.revision,
                entry.lease,
                entry.created,
            )
            assert await registry.service.heartbeat_async([entry.lease], [ONE]) == [20, 20]


@on_loop
async def test_without_quorum_reads_succeed_and_writes_fail(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        follower = await cluster.follower()
        entry = (await follower.service.register(slow())).entry
        for registry in cluster.registries.values():
            if registry is not follower:
                await registry.stop()
                await registry.member.stop()
        await until_async(lambda: not follower.service.has_leader)
        assert await names(follower.service) == ["payment-1"]
        assert (await follower.service.explain(ONE)).routable
        outcomes = await asyncio.gather(
            follower.service.register(slow(2)),
            follower.service.deregister(ONE),
            follower.service.drain(PAYMENT),
            follower.service.heartbeat_async([entry.lease]),
            follower.service.instances(PAYMENT, linearizable=True),
            return_exceptions=True,
        )
        for outcome in outcomes:
            assert isinstance(outcome, EtcdError)
            assert outcome.code is Code.UNAVAILABLE
            assert "need a leader and a quorum" in outcome.message


@pytest.mark.parametrize("status", [Status.DOWN, Status.DEGRADED])
@pytest.mark.parametrize("request_", ["register", "report"])
@on_loop
async def test_an_expired_instance_reports_a_problem_in_a_full_store(tmp_path, request_, status):
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        service, instance = registry.service, payment(1, ttl_s=2, grace_s=60)
        await service.register(instance)
        await asyncio.sleep(3)
        alarm = AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")
        await registry.member.write_async(CommandKind.ALARM, alarm.SerializeToString(), MEMBER)
        changes = Observer(registry)
        with pytest.raises(EtcdError, match="space exceeded"):
            await service.register(instance._replace(reported=status, version="2"))
        await asyncio.sleep(1)
        assert not changes.deltas  # a rejected request does not restore the old status
        if request_ == "register":
            await service.register(instance._replace(reported=status))
        else:
            await service.report(ONE, status)
        await asyncio.sleep(1)
        seen = [delta.after.instance for _, delta in changes.deltas]
        assert Status.UP not in [each.status for each in seen]
        assert (seen[-1].status, seen[-1].silent) == (status, False)
        assert len(registry.member.machine.leases) == 1
        assert (await service.report(ONE, Status.UP)).valid_instance.status is Status.UP


@pytest.mark.patches
@pytest.mark.parametrize("deletion_first", [False, True])
@on_loop
async def test_registration_and_deletion_of_its_namespace_do_not_both_succeed(
    tmp_path: Path, deletion_first: bool
) -> None:
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        leader, follower = (await cluster.leader()).service, (await cluster.follower()).service
        await leader.create_namespace("team")
        await follower.catch_up()
        requested = slow()._replace(namespace="team")
        # The follower has checked the namespace, and its write waits until the leader's is done.
        core = runtime_of(follower.member).core
        with patch.object(core, "_may_propose", return_value=False):
            if deletion_first:
                late = asyncio.ensure_future(follower.register(requested))
            else:
                late = asyncio.ensure_future(follower.delete_namespace("team"))
            await until_async(lambda: core.proposals.queued > 0)
            await (
                leader.delete_namespace("team") if deletion_first else leader.register(requested)
            )
        with pytest.raises(EtcdError, match="no namespace" if deletion_first else "is not empty"):
            await late
        await leader.catch_up()
        assert leader.catalog.has_namespace("team") is not deletion_first
        assert (leader.catalog.entry(requested.name) is None) is deletion_first
