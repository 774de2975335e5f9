"""API keys and quotas on real members: authentication, rate limits and error responses."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from kvstore.doors.grpc.gateway_calls import Caller, Calls
from kvstore.doors.quotas import buying
from kvstore.doors.quotas.account import Account
from kvstore.errors import Code, EtcdError
from kvstore.mesh.plans.ledger import Grant
from kvstore.mesh.plans.names import client_key
from kvstore.mesh.plans.records import DAY_MS, make_plan
from kvstore.pb import authorization_pb2, rpc_pb2
from kvstore.security.settings import LoginConfig
from tests.unit.doors.quotas.offices import (
    CHECK,
    NOBODY,
    Offices,
    answered,
    offices,
    question,
)
from tests.unit.store.node.nodes import until
from tests.unit.store.node.on_loop import on_loop


async def answers_late(made: Offices, pause_s: float) -> Any:
    """Delays the grants of leader `a` by `pause_s`. Returns the original handler."""
    granting = (await made.services["a"].office()).granting
    answer = granting.answer

    async def late(question: Any) -> Any:
        found = await answer(question)
        await asyncio.sleep(pause_s)
        return found

    granting.answer = late  # type: ignore[method-assign]
    return answer


def metrics(made: Offices, member: str) -> dict[tuple[str, ...], float]:
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in made.services[member].collector.collect()
        for sample in family.samples
    }


@on_loop
async def test_one_member(tmp_path: Path) -> None:
    async with offices(tmp_path) as made:
        nobody = await made.check("a", None)
        assert nobody.status == 401
        assert json.loads(nobody.body) == {
            "error": "no_key",
            "message": "the request has no API key",
            "do": "send your API key in the x-api-key header",
        }
        assert (await made.check("a", "guessed")).status == 401

        key = await made.key("Alice", per_second=1000, per_day=3)
        first, *others = [await made.check("a", key) for _ in range(4)]
        assert first.program == {"x-api-client": "alice", "x-api-plan": "gold"}
        assert first.headers["ratelimit-policy"] == "1000;w=1, 3;w=86400"
        assert first.headers["ratelimit-limit"] == "3"
        assert first.headers["ratelimit-remaining"] == "2"
        assert 1 <= int(first.headers["ratelimit-reset"]) <= 86_400
        assert [each.status for each in others] == [200, 200, 429]
        over = others[-1]
        assert over.headers["retry-after"] == over.headers["ratelimit-reset"]
        told = json.loads(over.body)
        assert told["message"] == "alice has exceeded the quota of 3 requests per day of plan gold"
        assert told["do"].startswith(f"try again in {over.headers['retry-after']} s")

        # An unlimited plan, and a plan for a single service.
        free = await made.key("bob", "free")
        assert "ratelimit-limit" not in (await made.check("a", free)).headers
        await made.tell("SetPlan", plan={"name": "free", "services": ["payment"]})
        assert (await made.check("a", free, service="default/payment")).status == 200
        assert (await made.check("a", free, service="default/order")).status == 403
        assert (await made.check("a", free)).status == 403

        # Key rotation, with and without overlap.
        second = (await made.tell("RotateKey", client="bob", overlap_ms=60_000)).key
        for each in (free, second):
            assert (await made.check("a", each, service="default/payment")).status == 200
        third = (await made.tell("RotateKey", client="bob")).key
        codes = [(await made.check("a", each)).status for each in (free, second, third)]
        assert codes == [401, 401, 403]

        with pytest.raises(EtcdError, match="plan free: it is used by bob"):
            await made.tell("DeletePlan", name="free")
        await made.tell("RevokeKey", client="bob")
        assert (await made.check("a", third)).status == 401
        await made.tell("DeletePlan", name="free")
        with pytest.raises(EtcdError, match="plan free not found"):
            await made.tell("CreateKey", client="carol", plan="free")
        with pytest.raises(EtcdError, match="alice already has a key"):
            await made.tell("CreateKey", client="alice", plan="gold")

        (usage,) = (await made.tell("GetUsage", client="ALICE", by_hour=True)).usage
        assert usage.passed + usage.refused == 4
        assert {each.client for each in (await made.tell("GetUsage")).usage} == {"alice", "bob"}


@on_loop
async def test_imported_key_works(tmp_path: Path) -> None:
    async with offices(tmp_path) as made:
        await made.tell("SetPlan", plan={"name": "gold"})
        key = "from-the-last-gateway/+="
        await made.tell("ImportKey", client="alice", plan="gold", key=f" {key}\n")
        assert (await made.check("a", key)).program["x-api-client"] == "alice"
        with pytest.raises(EtcdError, match="already belongs to alice"):
            await made.tell("ImportKey", client="bob", plan="gold", key=key)
        # If two clients import the same key concurrently, only one succeeds.
        both = [
            made.tell("ImportKey", client=name, plan="gold", key="k" * 16) for name in ("c", "d")
        ]
        ends = await asyncio.gather(*both, return_exceptions=True)
        assert [isinstance(each, EtcdError) for each in ends].count(True) == 1


@on_loop
async def test_per_service_quotas(tmp_path: Path) -> None:
    async with offices(tmp_path, "a", "b") as made:
        key = await made.key("alice")

        async def plan(per_day: int, **quotas: int) -> None:
            told = [{"service": name, "per_month": most} for name, most in quotas.items()]
            await made.tell("SetPlan", plan={"name": "gold", "per_day": per_day, "quotas": told})

        async def codes(service: str, calls: int, member: str = "a") -> list[int]:
            asked = [await made.check(member, key, service=service) for _ in range(calls)]
            return [each.status for each in asked]

        await plan(3, payment=2)
        first = await made.check("a", key, service="default/payment")
        assert first.headers["ratelimit-policy"] == "2;w=2592000"
        assert await codes("default/payment", 1, "b") == [200]
        over = await made.check("a", key, service="default/payment")
        assert "2 requests per month of plan gold for default/payment" in over.body
        # Other services are charged to the plan's own quota.
        assert await codes("default/order", 2) == [200, 200]
        assert await codes("", 2, "b") == [200, 429]
        (alice,) = (await made.tell("GetUsage", "b")).usage
        assert (alice.passed, alice.refused) == (5, 2)
        assert metrics(made, "a")["kvstore_gateway_calls_total", "gold", "passed"] == 3

        # A plan change applies immediately, and earlier requests stay charged.
        await plan(9, payment=3, order=1)
        assert await codes("default/payment", 2) == [200, 429]
        assert await codes("default/order", 2) == [200, 429]
        await plan(9)
        assert await codes("default/payment", 7) == [200] * 6 + [429]
        assert metrics(made, "a")["kvstore_gateway_calls_total", "gold", "passed"] == 11

        def quotas() -> list[bytes]:
            stored = made.world.registries["a"].service.catalog.gateway
            return [each for each in stored if b"/quotas/" in each]

        assert len(quotas()) == 3
        await made.tell("RevokeKey", client="alice")
        assert not quotas()


def test_denial_by_a_service_quota_that_was_removed_locally() -> None:
    account = Account("alice", make_plan("gold", {}, (), {"payment": {"day": 1}}))
    payment = account.of("default/payment")
    account.follow(make_plan("gold", {"day": 9}))
    assert account.of("default/payment") is account
    payment.filled(Grant(0, 1000, 1, DAY_MS, 0, 1000, ()), 1, 0.0)
    assert "plan gold for default/payment" in answered(payment.refuses(0.0)).body


@on_loop
async def test_denial_names_the_exceeded_limit(tmp_path: Path) -> None:
    """This holds even if another limit resets at the same time."""
    async with offices(tmp_path) as made:
        key = await made.key("alice", per_second=1, per_minute=2)
        node = made.world.registries["a"].node
        minute_ms = node.wall_ms() // 60_000 * 60_000 + 60_000
        told = []
        for second in (58, 59):
            node.wall_ms = lambda at=second: minute_ms + 1_000 * at  # type: ignore[method-assign,misc]
            assert (await made.check("a", key)).status == 200
            over = await made.check("a", key)
            told.append((over.status, over.headers["ratelimit-limit"], over.headers["retry-after"]))
            await asyncio.sleep(0.26)  # until the leader is queried again
        assert told == [(429, "1", "1"), (429, "2", "1")]


@on_loop
async def test_quota_is_enforced_across_members(tmp_path: Path) -> None:
    async with offices(tmp_path, "a", "b", "c") as made:
        key = await made.key("alice", per_day=1000)

        async def ask(member: str, calls: int) -> Counter[int]:
            return Counter([(await made.check(member, key)).status for _ in range(calls)])

        async with asyncio.timeout(30):
            parts = await asyncio.gather(*(ask(name, 350) for name in "abc"))
        passed = sum(each[200] for each in parts)
        assert 990 <= passed <= 1000
        assert parts[0][200] + parts[0][429] == 350

        # Revocation takes effect immediately on every member.
        other = await made.key("bob", per_minute=100)
        assert {(await made.check(name, other)).status for name in "abc"} == {200}
        assert not (await made.tell("RevokeKey", client="bob")).silent_members
        assert {(await made.check(name, other)).status for name in "abc"} == {401}

        (alice,) = (await made.tell("GetUsage", "b", client="alice")).usage
        assert (alice.passed, alice.refused) == (passed, 1050 - passed)


@on_loop
async def test_leader_failover_and_loss_of_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Keep the local allowance, however long it takes to detect the leader's failure.
    monkeypatch.setattr(buying, "SWEEP_S", 60.0)
    async with offices(tmp_path, "a", "b", "c") as made:
        key = await made.key("alice", per_day=8)
        big = await made.key("bob", "big", per_day=100_000)
        lost = made.leader()
        left, last = (name for name in "abc" if name != lost)
        assert [(await made.check(lost, key)).status for _ in range(5)] == [200] * 5
        await made.world.registries[lost].node.stop()
        # Requests wait for a new leader.
        codes = [(await made.check(left, key)).status for _ in range(5)]
        assert codes == [200, 200, 200, 429, 429]

        # Without a leader, the local allowance is still used. After that, the gateway decides.
        assert (await made.check(left, big)).status == 200
        await made.world.registries[last].node.stop()
        node = made.world.registries[left].node
        await until(lambda: not node.leader_id)
        assert (await made.check(left, big)).status == 200
        made.services[left]._office.gate.accounts["bob"].stock.calls = 0  # type: ignore[union-attr]
        for _ in range(2):
            with pytest.raises(EtcdError) as failed:
                await made.check(left, big)
            assert failed.value.code == Code.UNAVAILABLE
        assert (await made.check(left, "guessed")).status == 401
        collected = metrics(made, left)
        assert collected["kvstore_gateway_calls_total", "big", "passed"] == 2
        assert collected["kvstore_gateway_calls_total", "big", "no_leader"] == 2
        assert collected["kvstore_gateway_without_leader",] == 1


@on_loop
async def test_late_grant_is_returned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buying, "ELECTION_S", 0.4)
    async with offices(tmp_path) as made:
        key = await made.key("alice", per_day=3)
        granting = (await made.services["a"].office()).granting
        answer = await answers_late(made, 0.5)
        with pytest.raises(EtcdError, match="no leader"):
            await made.check("a", key)
        granting.answer = answer  # type: ignore[method-assign]
        windows = granting._ledger._accounts["alice"].values()
        assert any(each.granted for each in windows)
        await until(lambda: not any(each.granted for each in windows))
        await asyncio.sleep(0.2)  # the fail-fast period
        assert [(await made.check("a", key)).status for _ in range(4)] == [200, 200, 200, 429]


@on_loop
async def test_canceled_usage_query_does_not_double_count(tmp_path: Path) -> None:
    async with offices(tmp_path) as made:
        key = await made.key("alice")
        assert (await made.check("a", key)).status == 200
        node = made.world.registries["a"].node
        submit, is_written = node.submit_batch, asyncio.Event()

        async def slowly(*arguments: Any, **more: Any) -> Any:
            answer = await submit(*arguments, **more)
            is_written.set()
            await asyncio.sleep(0.05)
            return answer

        node.submit_batch = slowly  # type: ignore[method-assign]
        asking = asyncio.ensure_future(made.tell("GetUsage"))
        await is_written.wait()
        asking.cancel()
        (alice,) = (await made.tell("GetUsage")).usage
        assert alice.passed == 1


@on_loop
async def test_any_authenticated_user_may_call_check(tmp_path: Path) -> None:
    async with offices(tmp_path, logins=LoginConfig(bcrypt_cost=4)) as made:
        key = await made.key("alice", per_day=10)
        calls = Calls(made.apis["a"].table)

        async def auth(name: str, request: Any) -> bytes:
            return await calls.ask(
                f"/etcdserverpb.Auth/{name}", request.SerializeToString(), NOBODY
            )

        for name in ("root", "edge"):
            await auth("UserAdd", rpc_pb2.AuthUserAddRequest(name=name, password=name))
        await auth("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"))
        await auth("AuthEnable", rpc_pb2.AuthEnableRequest())
        with pytest.raises(EtcdError, match="user name is empty"):
            await made.check("a", key)
        with pytest.raises(EtcdError, match="user name is empty"):
            await made.tell("ListKeys")
        login = await auth(
            "Authenticate", rpc_pb2.AuthenticateRequest(name="edge", password="edge")
        )
        token = rpc_pb2.AuthenticateResponse.FromString(login).token
        gateway = Caller({"token": token}, "test", 10.0)
        assert answered(await calls.ask(CHECK, question(key), gateway)).status == 200
        # A restarted member knows no tokens, so the gateway must be sent to another member.
        stranger = Caller({"token": "junk"}, "test", 10.0)
        with pytest.raises(EtcdError, match="invalid auth token") as refused:
            await calls.ask(CHECK, question(key), stranger)
        assert refused.value.code == Code.UNAVAILABLE
        with pytest.raises(EtcdError, match="permission denied"):
            await calls.ask("/kvstore.gateway.v1.Gateway/ListKeys", b"", gateway)


@on_loop
async def test_busy_key_gets_advance_admission(tmp_path: Path) -> None:
    """The gateway admits some requests without waiting and reports them later."""
    async with offices(tmp_path) as made:
        calls = Calls(made.apis["a"].table)

        async def notes(key: str, **extensions: str) -> dict[str, Any]:
            told = await calls.ask(CHECK, question(key, **extensions), NOBODY)
            fields = authorization_pb2.CheckResponse.FromString(told).dynamic_metadata.fields
            return {name: getattr(each, each.WhichOneof("kind")) for name, each in fields.items()}

        free = await made.key("bob", "free")
        assert await notes(free) == {"client": "bob", "plan": "free", "unlimited": 1, "ahead": 100}
        assert await calls.ask(CHECK, question(free, calls="4"), NOBODY) == b""
        await made.tell("SetPlan", plan={"name": "free", "services": ["payment"]})
        told = {"client": "bob", "plan": "free", "unlimited": 1}
        assert await notes(free, service="default/payment") == told

        key = await made.key("alice", per_day=10_000)
        assert await notes(key) == {"client": "alice", "plan": "gold", "ahead": 100 // 8}
        # More than the local allowance.
        for _ in range(50):
            await calls.ask(CHECK, question(key, calls="4"), NOBODY)
        left = (await made.check("a", key)).headers["ratelimit-remaining"]
        assert int(left) == 10_000 - 1 - 200 - 1
        (alice,) = (await made.tell("GetUsage", client="alice")).usage
        assert alice.passed == 202

        few = await made.key("carol", "few", per_day=100)
        assert await notes(few) == {"client": "carol", "plan": "few"}
        for wrong in ("0004", "-1", "x"):
            with pytest.raises(EtcdError, match="malformed"):
                await calls.ask(CHECK, question(few, calls=wrong), NOBODY)


@on_loop
async def test_advance_admissions_during_a_grant_request_are_charged(tmp_path: Path) -> None:
    async with offices(tmp_path) as made:
        key = await made.key("alice", per_day=10_000)
        assert (await made.check("a", key)).status == 200
        await answers_late(made, 0.05)
        calls = Calls(made.apis["a"].table)
        for _ in range(20):
            await calls.ask(CHECK, question(key, calls="50"), NOBODY)
            await asyncio.sleep(0.001)
        left = (await made.check("a", key)).headers["ratelimit-remaining"]
        assert int(left) == 10_000 - 1 - 1_000 - 1


@on_loop
async def test_plan_change_applies_during_a_grant_request(tmp_path: Path) -> None:
    async with offices(tmp_path) as made:
        key = await made.key("alice", per_day=10_000)
        await answers_late(made, 0.05)
        first = asyncio.ensure_future(made.check("a", key))
        await asyncio.sleep(0.01)
        await made.tell("SetPlan", plan={"name": "gold", "per_day": 3})
        assert not first.done()
        assert (await first).headers["ratelimit-limit"] == "3"
        assert [(await made.check("a", key)).status for _ in range(3)] == [200, 200, 429]


@on_loop
async def test_client_can_be_renamed_with_its_keys(tmp_path: Path) -> None:
    """No command does this, so the test moves the store key directly."""
    async with offices(tmp_path) as made:
        secret = await made.key("alice")
        alice, bob = client_key("alice"), client_key("bob")
        kv = Calls(made.apis["a"].table)
        put = rpc_pb2.PutRequest(
            key=bob, value=made.world.registries["a"].service.catalog.gateway[alice].value
        )
        await kv.ask("/etcdserverpb.KV/Put", put.SerializeToString(), NOBODY)
        assert (await made.check("a", secret)).program["x-api-client"] == "alice"
        delete = rpc_pb2.DeleteRangeRequest(key=alice)
        await kv.ask("/etcdserverpb.KV/DeleteRange", delete.SerializeToString(), NOBODY)
        assert (await made.check("a", secret)).program["x-api-client"] == "bob"


@on_loop
async def test_new_client_is_not_charged_for_a_predecessor_of_the_same_name(tmp_path: Path) -> None:
    async with offices(tmp_path) as made:
        key = await made.key("alice", per_day=1)
        node = made.world.registries["a"].node
        submit, is_revoked = node.submit_batch, asyncio.Event()

        async def later(*arguments: Any, **more: Any) -> Any:
            await is_revoked.wait()
            return await submit(*arguments, **more)

        node.submit_batch = later  # type: ignore[method-assign]
        last = asyncio.ensure_future(made.check("a", key))
        await asyncio.sleep(0.01)
        await made.tell("RevokeKey", client="alice")
        is_revoked.set()
        assert (await last).status == 200
        new = (await made.tell("CreateKey", client="alice", plan="gold")).key
        assert [(await made.check("a", new)).status for _ in range(2)] == [200, 429]


@on_loop
async def test_metrics_are_labeled_by_plan_and_never_decrease(tmp_path: Path) -> None:
    async with offices(tmp_path) as made:
        gate = (await made.services["a"].office()).gate
        for client, calls in (("bob", 2), ("carol", 3)):
            key = await made.key(client)
            for _ in range(calls):
                assert (await made.check("a", key)).status == 200
        gold = "kvstore_gateway_calls_total", "gold", "passed"
        assert metrics(made, "a")[gold] == 5
        await made.tell("RevokeKey", client="bob")
        await made.tell("GetUsage")
        assert list(gate.accounts) == ["carol"]
        assert metrics(made, "a")[gold] == 5
        await made.tell("SetPlan", plan={"name": "free"})
        await made.tell("ChangePlan", client="carol", plan="free")
        assert (await made.check("a", key)).status == 200
        found = metrics(made, "a")
        assert (found[gold], found[gold[0], "free", "passed"]) == (5, 1)
        assert not any("carol" in labels for labels in found)
