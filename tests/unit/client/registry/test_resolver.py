"""Tests for resolvers: the instance cache, load balancing and retries."""

from __future__ import annotations

import asyncio
import errno
import threading
from collections import Counter
from collections.abc import Iterator
from unittest.mock import Mock

import grpc
import pytest

from kvstore.client import AsyncClient, Client, ClientClosedError, DeadlineError, UnavailableError
from kvstore.client.registry import (
    NO_RETRY,
    Change,
    CircuitBreaker,
    CircuitOpenError,
    ConsistentHash,
    Health,
    Instance,
    LeastRequests,
    NoInstanceError,
    OutlierPolicy,
    Outliers,
    Resolver,
    RetryPolicy,
    Selection,
    Status,
    convert,
    timeout_s,
)
from kvstore.client.registry.limits import BEHIND_ROUNDS
from kvstore.client.threads import join_threads
from kvstore.pb import registry_pb2 as pb
from tests.support.client.clock import Clock
from tests.support.client.fake_registry import FakeRegistry
from tests.support.event_loops import in_real_time
from tests.support.time_limits import until, until_async
from tests.unit.client.registry.helpers import put

REFUSED = ConnectionRefusedError(errno.ECONNREFUSED, "refused")


@pytest.fixture
def resolver(fake: FakeRegistry, client: Client) -> Iterator[Resolver]:
    for id in "abc":
        put(fake, id)
    with client.registry.resolver("payment") as resolver:
        yield resolver.wait_ready(5)


def ids(resolver: Resolver) -> list[str]:
    return [each.id for each in resolver.instances()]


def test_changes_arrive_and_are_acknowledged(fake: FakeRegistry, resolver: Resolver) -> None:
    changes: list[Change] = []
    resolver.on_change(changes.append)
    assert ids(resolver) == ["a", "b", "c"]
    put(fake, "d")
    until(lambda: ids(resolver) == ["a", "b", "c", "d"])
    put(fake, "b", pb.DRAINING)
    until(lambda: ids(resolver) == ["a", "c", "d"])
    fake.remove("c")
    until(lambda: ids(resolver) == ["a", "d"])
    put(fake, "a", weight=7)
    until(lambda: resolver.instances()[0].weight == 7)
    joined, drained, gone, changed = changes
    assert [each.id for each in joined.joined] == ["d"]
    assert [each.status for each in drained.left] == [Status.DRAINING]
    assert [each.id for each in gone.left] == ["c"]
    assert [each.weight for each in changed.changed] == [7]
    until(lambda: list(fake.acked.values()) == [fake.revision])


def test_acknowledgments_resume_after_one_cannot_be_sent(
    fake: FakeRegistry, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    failing = Mock(side_effect=UnavailableError("cannot start a thread"))
    monkeypatch.setattr(client._connection, "send_nowait", failing)
    with client.registry.resolver("payment"):
        until(lambda: failing.called)
        monkeypatch.undo()
        put(fake, "a")
        until(lambda: list(fake.acked.values()) == [fake.revision])


def test_instance_is_not_picked_after_deregister_returns(
    fake: FakeRegistry, client: Client, resolver: Resolver
) -> None:
    for id in "ab":
        done = client.registry.deregister("payment", id, wait=5)
        assert done.acknowledged is not None
        assert done.acknowledged.everyone
        assert id not in {resolver.pick().id for _ in range(10)}
    client.registry.deregister("payment", "c", wait=5)
    with pytest.raises(NoInstanceError, match="no healthy instance"):
        resolver.pick()


def test_resolver_serves_stale_cache_during_outage_and_recovers(
    clock: Clock, fake: FakeRegistry, resolver: Resolver
) -> None:
    assert not resolver.stale
    fake.stop()
    until(lambda: resolver.stale)
    assert resolver.last_error is not None
    assert ids(resolver) == ["a", "b", "c"]
    assert resolver.pick().id in "abc"
    fake.remove("a")
    fake.start()
    with clock.skipping(2):
        until(lambda: not resolver.stale)
    assert ids(resolver) == ["b", "c"]
    assert fake.watches_opened[-1].after_revision == 4
    fake.stop()
    fake.remove("b")
    fake.retains_deltas = False
    fake.start()
    with clock.skipping(2):
        until(lambda: ids(resolver) == ["c"])


def test_member_without_leader_marks_cache_stale(fake: FakeRegistry, resolver: Resolver) -> None:
    fake.no_leader = True
    put(fake, "d")
    until(lambda: len(ids(resolver)) == 4)
    assert resolver.stale


def test_older_revision_is_accepted_only_after_repeated_attempts(
    clock: Clock, fake: FakeRegistry, resolver: Resolver
) -> None:
    fake.stop()
    fake.retains_deltas = False
    fake.revision = 2
    fake.instances.pop("a")
    fake.start()
    with clock.skipping(2):
        until(lambda: ids(resolver) == ["b", "c"])
    assert [each.after_revision for each in fake.watches_opened] == [0, *[4] * BEHIND_ROUNDS, 0]


def test_lagging_member_is_ignored_but_restored_cluster_is_accepted(
    clock: Clock, fake: FakeRegistry, resolver: Resolver, caplog: pytest.LogCaptureFixture
) -> None:
    seen = fake.revision
    fake.stop()
    fake.cluster_revision, fake.revision = seen, 2
    fake.retains_deltas = False
    fake.instances.pop("a")
    fake.start()
    while len(fake.watches_opened) < 3:
        clock.skip(2)
        until(clock.is_waiting, "the watch backs off")
    assert fake.watches_opened[-1].after_revision == seen
    assert ids(resolver) == ["a", "b", "c"]
    fake.cluster_revision = 2
    with clock.skipping(2):
        until(lambda: ids(resolver) == ["b", "c"])
    assert [each.after_revision for each in fake.watches_opened] == [0, seen, seen, 0]
    assert "restored from a backup" in caplog.text


@in_real_time("grpcio")
async def test_asyncio_watch_detects_restored_cluster(fake: FakeRegistry) -> None:
    put(fake, "a")
    fake.cluster_revision = fake.revision
    fake.retains_deltas = False
    async with (
        AsyncClient(fake.endpoint) as client,
        client.registry.watch("payment", after_revision=99) as watch,
    ):
        assert [each.id for each in (await anext(watch)).snapshot] == ["a"]
    assert fake.watches_opened[0].after_revision == 0


def test_different_cluster_id_is_accepted_immediately(
    clock: Clock, fake: FakeRegistry, resolver: Resolver
) -> None:
    fake.stop()
    fake.retains_deltas = False
    fake.cluster_id, fake.revision = 8, 1
    fake.instances.clear()
    fake.start()
    with clock.skipping(2):
        until(lambda: not ids(resolver))
    assert len(fake.watches_opened) == 2


def test_wait_ready_timeout_includes_last_error(
    clock: Clock, fake: FakeRegistry, client: Client
) -> None:
    fake.fail["Watch"] = (grpc.StatusCode.NOT_FOUND, "there is no namespace shop")
    with client.registry.resolver("payment", namespace="shop") as resolver:
        with pytest.raises(NoInstanceError, match="no response from the registry"):
            resolver.pick()
        until(lambda: resolver.last_error)
        with clock.expiring(5), pytest.raises(DeadlineError, match="no namespace shop"):
            resolver.wait_ready(5)
        del fake.fail["Watch"]
        with clock.skipping(2):
            resolver.wait_ready(5)


def test_selection_falls_back_to_all_instances_if_none_is_healthy(
    fake: FakeRegistry, client: Client
) -> None:
    put(fake, "a")
    anyone = Selection(health=Health.HEALTHY_OR_ELSE_ALL, prefer_zone="z")
    with client.registry.resolver("payment", selection=anyone) as resolver:
        resolver.wait_ready(5)
        message = pb.WatchResponse(
            revision=99, is_snapshot=True, header=pb.Header(cluster_id=7, revision=99)
        )
        for id, zone in (("b", ""), ("c", "z")):
            message.snapshot.append(
                pb.Instance(
                    name=pb.InstanceName(service="payment", id=id), zone=zone, status=pb.DOWN
                )
            )
        resolver.apply(convert.update(message))
        assert ids(resolver) == ["c", "b"]
        assert {resolver.pick().id for _ in range(4)} == {"b", "c"}


def test_unsent_call_is_retried_on_another_instance(resolver: Resolver) -> None:
    attempts: list[str] = []

    def work(instance: Instance) -> str:
        attempts.append(instance.id)
        if len(attempts) < 3:
            raise REFUSED
        return instance.id

    assert resolver.call(work) == attempts[-1]
    assert len(set(attempts)) == 3


def test_possibly_executed_call_is_retried_only_if_idempotent(
    resolver: Resolver,
) -> None:
    attempts: Counter[bool] = Counter()

    def reset(idempotent: bool) -> None:
        attempts[idempotent] += 1
        raise ConnectionResetError

    for idempotent in (False, True):
        with pytest.raises(ConnectionResetError):
            resolver.call(lambda _, i=idempotent: reset(i), idempotent=idempotent)
    assert attempts == {False: 1, True: 3}


def test_caller_error_or_expired_deadline_stops_retries(resolver: Resolver) -> None:
    attempts: list[str] = []

    def work(instance: Instance) -> None:
        attempts.append(instance.id)
        raise KeyError("mine")

    with pytest.raises(KeyError):
        resolver.call(work, idempotent=True)
    assert len(attempts) == 1
    with pytest.raises(ConnectionRefusedError):
        resolver.call(lambda _: (_ for _ in ()).throw(REFUSED), timeout=0.0)
    with pytest.raises(ConnectionRefusedError):
        resolver.call(lambda _: (_ for _ in ()).throw(REFUSED), retry=NO_RETRY)


def test_work_sees_the_remaining_time(resolver: Resolver) -> None:
    assert resolver.call(lambda _: timeout_s(), timeout=5.0) == 5.0
    assert (
        resolver.call(lambda _: timeout_s(), timeout=5.0, retry=RetryPolicy(attempt_s=0.5)) == 0.5
    )
    assert resolver.call(lambda _: timeout_s()) is None


def test_waiting_for_mesh_policy_counts_toward_the_timeout(
    clock: Clock, resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    def wait_ready(timeout: float) -> None:
        assert timeout == 4.0
        clock.advance(1)
        resolver._awaiting_policy = False

    resolver._awaiting_policy = True
    monkeypatch.setattr(resolver, "wait_ready", wait_ready)
    assert resolver.call(lambda _: timeout_s(), timeout=4.0) == 3.0


def test_timeout_names_the_missing_mesh_policy(clock: Clock, resolver: Resolver) -> None:
    resolver.wait_ready(30)._awaiting_policy = True
    with (
        clock.expiring(5),
        pytest.raises(DeadlineError, match="no mesh policy from the cluster yet"),
    ):
        resolver.wait_ready(5)


def test_failing_instance_is_ejected(fake: FakeRegistry, client: Client) -> None:
    for id in "abc":
        put(fake, id)
    outliers = Outliers(OutlierPolicy(consecutive_failures=2, ejection_s=600))
    with client.registry.resolver("payment", outliers=outliers) as resolver:

        def work(instance: Instance) -> str:
            if instance.id == "b":
                raise TimeoutError
            return instance.id

        for _ in range(9):
            resolver.call(work, idempotent=True)
        assert outliers.ejected() == {"b"}
        assert {resolver.pick().id for _ in range(6)} == {"a", "c"}
        # An ejected instance is preferred over one that this call has already tried.
        assert resolver.pick(avoid={"a", "c"}).id == "b"
        assert resolver.pick(avoid={"a", "b", "c"}).id in "abc"


def test_resolver_passes_hash_key_and_request_counts_to_balancer(
    fake: FakeRegistry, client: Client
) -> None:
    for id in "abc":
        put(fake, id)
    with client.registry.resolver("payment", balancer=ConsistentHash()) as resolver:
        resolver.wait_ready(5)
        assert len({resolver.call(lambda i: i.id, key="user-1") for _ in range(5)}) == 1
    balancer = LeastRequests()
    with client.registry.resolver("payment", balancer=balancer) as resolver:
        seen = resolver.call(lambda i: balancer.in_flight(i.id))
        assert seen == 1
        assert not sum(balancer.in_flight(id) for id in "abc")


def test_call_applies_the_circuit_breaker(resolver: Resolver) -> None:
    breaker = CircuitBreaker("payment", at_least=2, open_s=60)
    for _ in range(2):
        with pytest.raises(TimeoutError):
            resolver.call(lambda _: (_ for _ in ()).throw(TimeoutError()), breaker=breaker)
    with pytest.raises(CircuitOpenError):
        resolver.call(lambda i: i.id, breaker=breaker)


def test_resolver_raises_after_fork(resolver: Resolver) -> None:
    """A forked child receives no updates, so it would keep calling dead instances."""
    resolver._pid += 1  # simulates a forked child
    for use in (resolver.pick, resolver.instances, resolver.wait_ready):
        with pytest.raises(ClientClosedError, match="after a fork"):
            use()


def test_failing_callback_does_not_stop_updates(
    fake: FakeRegistry, resolver: Resolver, caplog: pytest.LogCaptureFixture
) -> None:
    resolver.on_change(lambda change: 1 / 0)
    put(fake, "d")
    until(lambda: len(ids(resolver)) == 4)
    # The cache is updated before the callbacks run.
    until(lambda: "on_change" in caplog.text)


def test_client_close_stops_resolver_threads(
    client: Client, resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(join_threads, "__defaults__", (30.0,))  # a thread is joined in real time
    client.close()
    assert resolver.stale
    assert not [t for t in threading.enumerate() if t.name.startswith("kvstore")]


@in_real_time("grpcio")
async def test_asyncio(fake: FakeRegistry) -> None:
    for id in "abc":
        put(fake, id)

    async with (
        AsyncClient(fake.endpoint) as client,
        client.registry.resolver("payment") as resolver,
    ):
        attempts: list[str] = []

        async def work(instance: Instance) -> str:
            attempts.append(instance.id)
            if len(attempts) < 3:
                raise REFUSED
            return instance.id

        assert await resolver.call(work) == attempts[-1]
        assert len(set(attempts)) == 3

        async def slow(instance: Instance) -> None:
            attempts.append(instance.id)
            await asyncio.sleep(60)

        attempts.clear()
        policy = RetryPolicy(attempt_s=0.05)
        with pytest.raises(TimeoutError):
            await resolver.call(slow, idempotent=True, retry=policy, timeout=60)
        assert len(set(attempts)) == 3
        done = await client.registry.deregister("payment", "a", wait=60)
        assert done.acknowledged is not None
        assert done.acknowledged.everyone
        assert [each.id for each in resolver.instances()] == ["b", "c"]
        fake.stop()
        await until_async(lambda: resolver.stale)
        assert resolver.pick().id in "bc"
        fake.start()
        await until_async(lambda: not resolver.stale)
    left = [each for each in asyncio.all_tasks() if each.get_name().startswith("kvstore")]
    assert not left


def test_call_in_an_except_block_ignores_the_handled_exception(resolver: Resolver) -> None:
    called: list[str] = []

    def reset(instance: Instance) -> None:
        called.append(instance.id)
        raise ConnectionResetError

    try:
        raise ConnectionRefusedError(errno.ECONNREFUSED, "another service")
    except OSError:
        with pytest.raises(ConnectionResetError):
            resolver.call(reset)
    assert len(called) == 1


def test_canceled_request_does_not_reset_the_failure_count(resolver: Resolver) -> None:
    instance = resolver.pick()
    for error in (*[REFUSED] * 4, asyncio.CancelledError(), REFUSED):
        resolver.began(instance)
        resolver.ended(instance, error)
    assert instance.id not in {resolver.pick().id for _ in range(6)}
