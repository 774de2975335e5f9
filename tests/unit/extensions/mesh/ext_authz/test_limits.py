"""API keys and quotas on real members: authentication, rate limits and error responses."""

from __future__ import annotations

import asyncio
import gc
import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import Code, EtcdError
from kvstore.extensions.mesh.ext_authz import grant_client
from kvstore.extensions.mesh.ext_authz.account import Account
from kvstore.extensions.mesh.quotas.ledger import Grant
from kvstore.extensions.mesh.quotas.names import GATEWAY_PREFIX, client_key
from kvstore.extensions.mesh.quotas.records import DAY_MS, make_plan
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb import authorization_pb2, rpc_pb2
from tests.support import token_kinds
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.extensions.mesh.ext_authz.cluster import (
    ANONYMOUS,
    CHECK,
    QuotaCluster,
    check_request,
    decode_response,
    quota_cluster,
)


async def delay_grants(cluster: QuotaCluster, pause_s: float) -> Any:
    """Delays the grants of leader `a` by `pause_s`. Returns the original handler."""
    grant_server = (await cluster.services["a"].components()).grant_server
    answer = grant_server.handle

    async def late(request: Any) -> Any:
        found = await answer(request)
        await asyncio.sleep(pause_s)
        return found

    grant_server.handle = late  # type: ignore[method-assign]
    return answer


def metrics(cluster: QuotaCluster, member: str) -> dict[tuple[str, ...], float]:
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in cluster.services[member].collect()
        for sample in family.samples
    }


@on_loop
async def test_one_member(tmp_path: Path) -> None:
    async with quota_cluster(tmp_path) as cluster:
        anonymous = await cluster.check("a", None)
        assert anonymous.status == 401
        assert json.loads(anonymous.body) == {
            "error": "no_key",
            "message": "the request has no API key",
            "do": "send your API key in the x-api-key header",
        }
        assert (await cluster.check("a", "guessed")).status == 401

        key = await cluster.key("Alice", per_second=1000, per_day=3)
        first, *others = [await cluster.check("a", key) for _ in range(4)]
        assert first.upstream_headers == {"x-api-client": "alice", "x-api-plan": "gold"}
        assert first.headers["ratelimit-policy"] == "1000;w=1, 3;w=86400"
        assert first.headers["ratelimit-limit"] == "3"
        assert first.headers["ratelimit-remaining"] == "2"
        assert 1 <= int(first.headers["ratelimit-reset"]) <= 86_400
        assert [each.status for each in others] == [200, 200, 429]
        over = others[-1]
        assert over.headers["retry-after"] == over.headers["ratelimit-reset"]
        data = json.loads(over.body)
        assert data["message"] == "alice has exceeded the quota of 3 requests per day of plan gold"
        assert data["do"].startswith(f"try again in {over.headers['retry-after']} s")

        # An unlimited plan, and a plan for a single service.
        free = await cluster.key("bob", "free")
        assert "ratelimit-limit" not in (await cluster.check("a", free)).headers
        await cluster.admin("SetPlan", plan={"name": "free", "services": ["payment"]})
        assert (await cluster.check("a", free, service="default/payment")).status == 200
        assert (await cluster.check("a", free, service="default/order")).status == 403
        assert (await cluster.check("a", free)).status == 403

        # Key rotation, with and without overlap.
        second = (await cluster.admin("RotateKey", client="bob", overlap_ms=60_000)).key
        for each in (free, second):
            assert (await cluster.check("a", each, service="default/payment")).status == 200
        third = (await cluster.admin("RotateKey", client="bob")).key
        codes = [(await cluster.check("a", each)).status for each in (free, second, third)]
        assert codes == [401, 401, 403]

        with pytest.raises(EtcdError, match="plan free: it is used by bob"):
            await cluster.admin("DeletePlan", name="free")
        await cluster.admin("RevokeKey", client="bob")
        assert (await cluster.check("a", third)).status == 401
        await cluster.admin("DeletePlan", name="free")
        with pytest.raises(EtcdError, match="plan free not found"):
            await cluster.admin("CreateKey", client="carol", plan="free")
        with pytest.raises(EtcdError, match="alice already has a key"):
            await cluster.admin("CreateKey", client="alice", plan="gold")

        (usage,) = (await cluster.admin("GetUsage", client="ALICE", by_hour=True)).usage
        assert usage.passed + usage.refused == 4
        assert {each.client for each in (await cluster.admin("GetUsage")).usage} == {"alice", "bob"}


@on_loop
async def test_imported_key_works(tmp_path: Path) -> None:
    async with quota_cluster(tmp_path) as cluster:
        await cluster.admin("SetPlan", plan={"name": "gold"})
        key = "from-the-last-gateway/+="
        await cluster.admin("ImportKey", client="alice", plan="gold", key=f" {key}\n")
        assert (await cluster.check("a", key)).upstream_headers["x-api-client"] == "alice"
        with pytest.raises(EtcdError, match="already belongs to alice"):
            await cluster.admin("ImportKey", client="bob", plan="gold", key=key)
        # If two clients import the same key concurrently, only one succeeds.
        both = [
            cluster.admin("ImportKey", client=name, plan="gold", key="k" * 16)
            for name in ("c", "d")
        ]
        ends = await asyncio.gather(*both, return_exceptions=True)
        assert [isinstance(each, EtcdError) for each in ends].count(True) == 1


@on_loop
async def test_per_service_quotas(tmp_path: Path) -> None:
    async with quota_cluster(tmp_path, "a", "b") as cluster:
        key = await cluster.key("alice")

        async def plan(per_day: int, **quotas: int) -> None:
            data = [{"service": name, "per_month": most} for name, most in quotas.items()]
            await cluster.admin(
                "SetPlan", plan={"name": "gold", "per_day": per_day, "quotas": data}
            )

        async def codes(service: str, calls: int, member: str = "a") -> list[int]:
            results = [await cluster.check(member, key, service=service) for _ in range(calls)]
            return [each.status for each in results]

        await plan(3, payment=2)
        first = await cluster.check("a", key, service="default/payment")
        assert first.headers["ratelimit-policy"] == "2;w=2592000"
        assert await codes("default/payment", 1, "b") == [200]
        over = await cluster.check("a", key, service="default/payment")
        assert "2 requests per month of plan gold for default/payment" in over.body
        # Other services are charged to the plan's own quota.
        assert await codes("default/order", 2) == [200, 200]
        assert await codes("", 2, "b") == [200, 429]
        (alice,) = (await cluster.admin("GetUsage", "b")).usage
        assert (alice.passed, alice.refused) == (5, 2)
        assert metrics(cluster, "a")["kvstore_gateway_requests_total", "gold", "passed"] == 3

        # A plan change applies immediately, and earlier requests stay charged.
        await plan(9, payment=3, order=1)
        assert await codes("default/payment", 2) == [200, 429]
        assert await codes("default/order", 2) == [200, 429]
        await plan(9)
        assert await codes("default/payment", 7) == [200] * 6 + [429]
        assert metrics(cluster, "a")["kvstore_gateway_requests_total", "gold", "passed"] == 11

        def quotas() -> list[bytes]:
            stored = cluster.world.registries["a"].service.catalog.table(GATEWAY_PREFIX).by_key
            return [each for each in stored if b"/quotas/" in each]

        assert len(quotas()) == 3
        await cluster.admin("RevokeKey", client="alice")
        assert not quotas()


def test_denial_by_a_service_quota_that_was_removed_locally() -> None:
    account = Account("alice", make_plan("gold", {}, (), {"payment": {"day": 1}}))
    payment = account.for_service("default/payment")
    account.set_plan(make_plan("gold", {"day": 9}))
    assert account.for_service("default/payment") is account
    payment.apply_grant(Grant(0, 1000, 1, DAY_MS, 0, 1000, ()), 1, 0.0)
    assert "plan gold for default/payment" in decode_response(payment.deny_over_quota(0.0)).body


@on_loop
async def test_denial_names_the_exceeded_limit(tmp_path: Path) -> None:
    """This holds even if another limit resets at the same time."""
    async with quota_cluster(tmp_path) as cluster:
        key = await cluster.key("alice", per_second=1, per_minute=2)
        node = cluster.world.registries["a"].member
        minute_ms = node.wall_ms() // 60_000 * 60_000 + 60_000
        data = []
        for second in (58, 59):
            node.wall_ms = lambda at=second: minute_ms + 1_000 * at  # type: ignore[method-assign,misc]
            assert (await cluster.check("a", key)).status == 200
            over = await cluster.check("a", key)
            data.append((over.status, over.headers["ratelimit-limit"], over.headers["retry-after"]))
            await asyncio.sleep(0.26)  # until the leader is queried again
        assert data == [(429, "1", "1"), (429, "2", "1")]


@pytest.mark.integration
@on_loop
async def test_quota_is_enforced_across_members(tmp_path: Path) -> None:
    async with quota_cluster(tmp_path, "a", "b", "c") as cluster:
        key = await cluster.key("alice", per_day=300)

        async def ask(member: str, calls: int) -> Counter[int]:
            return Counter([(await cluster.check(member, key)).status for _ in range(calls)])

        async with asyncio.timeout(30):
            parts = await asyncio.gather(*(ask(name, 110) for name in "abc"))
        passed = sum(each[200] for each in parts)
        assert 290 <= passed <= 300
        assert parts[0][200] + parts[0][429] == 110

        # Revocation takes effect immediately on every member.
        other = await cluster.key("bob", per_minute=100)
        assert {(await cluster.check(name, other)).status for name in "abc"} == {200}
        assert not (await cluster.admin("RevokeKey", client="bob")).silent_members
        assert {(await cluster.check(name, other)).status for name in "abc"} == {401}

        (alice,) = (await cluster.admin("GetUsage", "b", client="alice")).usage
        assert (alice.passed, alice.refused) == (passed, 330 - passed)


@on_loop
async def test_leader_failover_and_loss_of_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Keep the local allowance, however long it takes to detect the leader's failure.
    monkeypatch.setattr(grant_client, "SWEEP_S", 60.0)
    async with quota_cluster(tmp_path, "a", "b", "c") as cluster:
        key = await cluster.key("alice", per_day=8)
        big = await cluster.key("bob", "big", per_day=100_000)
        lost = cluster.leader()
        left, last = (name for name in "abc" if name != lost)
        assert [(await cluster.check(lost, key)).status for _ in range(5)] == [200] * 5
        await cluster.world.registries[lost].member.stop()
        # Requests wait for a new leader.
        codes = [(await cluster.check(left, key)).status for _ in range(5)]
        assert codes == [200, 200, 200, 429, 429]

        # Without a leader, the local allowance is still used. After that, the gateway decides.
        assert (await cluster.check(left, big)).status == 200
        await cluster.world.registries[last].member.stop()
        node = cluster.world.registries[left].member
        await until_async(lambda: not node.leader_id)
        assert (await cluster.check(left, big)).status == 200
        cluster.services[left]._components.authorizer.accounts["bob"].allowance.calls = 0  # type: ignore[union-attr]
        for _ in range(2):
            with pytest.raises(EtcdError) as failed:
                await cluster.check(left, big)
            assert failed.value.code == Code.UNAVAILABLE
        assert (await cluster.check(left, "guessed")).status == 401
        collected = metrics(cluster, left)
        assert collected["kvstore_gateway_requests_total", "big", "passed"] == 2
        assert collected["kvstore_gateway_requests_total", "big", "no_leader"] == 2
        assert collected["kvstore_gateway_without_leader",] == 1


@on_loop
async def test_slow_grant_is_counted_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A request that was repeated while the leader's disk was slow consumed the whole quota."""
    monkeypatch.setattr(grant_client, "ELECTION_S", 30.0)
    async with quota_cluster(tmp_path) as cluster:
        key = await cluster.key("alice", per_day=3)
        await delay_grants(cluster, 2.5 * grant_client.GRANT_TIMEOUT_S)
        first = await cluster.check("a", key)
        assert (first.status, first.headers["ratelimit-remaining"]) == (200, "2")


@on_loop
async def test_late_grant_is_returned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grant_client, "ELECTION_S", 0.4)
    async with quota_cluster(tmp_path) as cluster:
        key = await cluster.key("alice", per_day=3)
        grant_server = (await cluster.services["a"].components()).grant_server
        answer = await delay_grants(cluster, 1.5)
        with pytest.raises(EtcdError, match="no leader"):
            await cluster.check("a", key)
        grant_server.handle = answer  # type: ignore[method-assign]
        windows = grant_server._ledger._accounts["alice"].values()
        assert any(each.granted for each in windows)
        await until_async(lambda: not any(each.granted for each in windows))
        await asyncio.sleep(0.2)  # the fail-fast period
        assert [(await cluster.check("a", key)).status for _ in range(4)] == [200, 200, 200, 429]


@on_loop
async def test_canceled_usage_query_does_not_double_count(tmp_path: Path) -> None:
    async with quota_cluster(tmp_path) as cluster:
        key = await cluster.key("alice")
        assert (await cluster.check("a", key)).status == 200
        node = cluster.world.registries["a"].member
        submit, is_written = node.kv.write_batch_async, asyncio.Event()

        async def slowly(*arguments: Any, **more: Any) -> Any:
            answer = await submit(*arguments, **more)
            is_written.set()
            await asyncio.sleep(0.05)
            return answer

        node.kv.write_batch_async = slowly  # type: ignore[method-assign]
        pending = asyncio.ensure_future(cluster.admin("GetUsage"))
        await is_written.wait()
        pending.cancel()
        (alice,) = (await cluster.admin("GetUsage")).usage
        assert alice.passed == 1


@on_loop
async def test_usage_write_that_fails_after_its_query_was_canceled_logs_no_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with quota_cluster(tmp_path) as cluster:
        assert (await cluster.check("a", await cluster.key("alice"))).status == 200
        is_writing = asyncio.Event()

        async def fail_later(*_: Any, **__: Any) -> None:
            is_writing.set()
            await asyncio.sleep(1)
            raise EtcdError(Code.UNAVAILABLE, "no leader")

        cluster.world.registries["a"].member.kv.write_batch_async = fail_later  # type: ignore[method-assign]
        query = asyncio.ensure_future(cluster.admin("GetUsage"))
        await is_writing.wait()
        query.cancel()
        await asyncio.sleep(2)
        gc.collect()
        assert "never retrieved" not in caplog.text


@on_loop
async def test_any_authenticated_user_may_call_check(tmp_path: Path) -> None:
    async with quota_cluster(tmp_path, logins=token_kinds.logins()) as cluster:
        key = await cluster.key("alice", per_day=10)
        calls = InProcessCalls(cluster.apis["a"].table)

        async def auth(name: str, request: Any) -> bytes:
            return await calls.call_raw(
                f"/etcdserverpb.Auth/{name}", request.SerializeToString(), ANONYMOUS
            )

        for name in ("root", "edge"):
            await auth("UserAdd", rpc_pb2.AuthUserAddRequest(name=name, password=name))
        await auth("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"))
        await auth("AuthEnable", rpc_pb2.AuthEnableRequest())
        with pytest.raises(EtcdError, match="user name is empty"):
            await cluster.check("a", key)
        with pytest.raises(EtcdError, match="user name is empty"):
            await cluster.admin("ListKeys")
        login = await auth(
            "Authenticate", rpc_pb2.AuthenticateRequest(name="edge", password="edge")
        )
        token = rpc_pb2.AuthenticateResponse.FromString(login).token
        gateway = CallerInfo({"token": token}, "test", 10.0)
        assert (
            decode_response(await calls.call_raw(CHECK, check_request(key), gateway)).status == 200
        )
        # A restarted member knows no tokens, so the gateway must be sent to another member.
        unknown_caller = CallerInfo({"token": "junk"}, "test", 10.0)
        with pytest.raises(EtcdError, match="invalid auth token") as refused:
            await calls.call_raw(CHECK, check_request(key), unknown_caller)
        assert refused.value.code == Code.UNAVAILABLE
        with pytest.raises(EtcdError, match="permission denied"):
            await calls.call_raw("/kvstore.gateway.v1.Gateway/ListKeys", b"", gateway)


@on_loop
async def test_busy_key_gets_advance_admission(tmp_path: Path) -> None:
    """The gateway admits some requests without waiting and reports them later."""
    async with quota_cluster(tmp_path) as cluster:
        calls = InProcessCalls(cluster.apis["a"].table)

        async def notes(key: str, **extensions: str) -> dict[str, Any]:
            data = await calls.call_raw(CHECK, check_request(key, **extensions), ANONYMOUS)
            fields = authorization_pb2.CheckResponse.FromString(data).dynamic_metadata.fields
            return {name: getattr(each, each.WhichOneof("kind")) for name, each in fields.items()}

        free = await cluster.key("bob", "free")
        assert await notes(free) == {"client": "bob", "plan": "free", "unlimited": 1, "ahead": 100}
        assert await calls.call_raw(CHECK, check_request(free, calls="4"), ANONYMOUS) == b""
        await cluster.admin("SetPlan", plan={"name": "free", "services": ["payment"]})
        data = {"client": "bob", "plan": "free", "unlimited": 1}
        assert await notes(free, service="default/payment") == data

        key = await cluster.key("alice", per_day=10_000)
        assert await notes(key) == {"client": "alice", "plan": "gold", "ahead": 100 // 8}
        # More than the local allowance.
        for _ in range(50):
            await calls.call_raw(CHECK, check_request(key, calls="4"), ANONYMOUS)
        left = (await cluster.check("a", key)).headers["ratelimit-remaining"]
        assert int(left) == 10_000 - 1 - 200 - 1
        (alice,) = (await cluster.admin("GetUsage", client="alice")).usage
        assert alice.passed == 202

        few = await cluster.key("carol", "few", per_day=100)
        assert await notes(few) == {"client": "carol", "plan": "few"}
        for wrong in ("0004", "-1", "x"):
            with pytest.raises(EtcdError, match="malformed"):
                await calls.call_raw(CHECK, check_request(few, calls=wrong), ANONYMOUS)


@on_loop
async def test_advance_admissions_during_a_grant_request_are_charged(tmp_path: Path) -> None:
    async with quota_cluster(tmp_path) as cluster:
        key = await cluster.key("alice", per_day=10_000)
        assert (await cluster.check("a", key)).status == 200
        await delay_grants(cluster, 0.05)
        calls = InProcessCalls(cluster.apis["a"].table)
        for _ in range(20):
            await calls.call_raw(CHECK, check_request(key, calls="50"), ANONYMOUS)
            await asyncio.sleep(0.001)
        left = (await cluster.check("a", key)).headers["ratelimit-remaining"]
        assert int(left) == 10_000 - 1 - 1_000 - 1


@on_loop
async def test_plan_change_applies_during_a_grant_request(tmp_path: Path) -> None:
    async with quota_cluster(tmp_path) as cluster:
        key = await cluster.key("alice", per_day=10_000)
        await delay_grants(cluster, 0.05)
        first = asyncio.ensure_future(cluster.check("a", key))
        await asyncio.sleep(0.01)
        await cluster.admin("SetPlan", plan={"name": "gold", "per_day": 3})
        assert not first.done()
        assert (await first).headers["ratelimit-limit"] == "3"
        assert [(await cluster.check("a", key)).status for _ in range(3)] == [200, 200, 429]


@on_loop
async def test_client_can_be_renamed_with_its_keys(tmp_path: Path) -> None:
    """No command does this, so the test moves the store key directly."""
    async with quota_cluster(tmp_path) as cluster:
        secret = await cluster.key("alice")
        alice, bob = client_key("alice"), client_key("bob")
        kv = InProcessCalls(cluster.apis["a"].table)
        put = rpc_pb2.PutRequest(
            key=bob,
            value=cluster.world.registries["a"]
            .service.catalog.table(GATEWAY_PREFIX)
            .by_key[alice]
            .value,
        )
        await kv.call_raw("/etcdserverpb.KV/Put", put.SerializeToString(), ANONYMOUS)
        assert (await cluster.check("a", secret)).upstream_headers["x-api-client"] == "alice"
        delete = rpc_pb2.DeleteRangeRequest(key=alice)
        await kv.call_raw("/etcdserverpb.KV/DeleteRange", delete.SerializeToString(), ANONYMOUS)
        assert (await cluster.check("a", secret)).upstream_headers["x-api-client"] == "bob"


@on_loop
async def test_new_client_is_not_charged_for_a_predecessor_of_the_same_name(tmp_path: Path) -> None:
    async with quota_cluster(tmp_path) as cluster:
        key = await cluster.key("alice", per_day=1)
        node = cluster.world.registries["a"].member
        submit, is_revoked = node.kv.write_batch_async, asyncio.Event()

        async def later(*arguments: Any, **more: Any) -> Any:
            await is_revoked.wait()
            return await submit(*arguments, **more)

        node.kv.write_batch_async = later  # type: ignore[method-assign]
        last = asyncio.ensure_future(cluster.check("a", key))
        await asyncio.sleep(0.01)
        await cluster.admin("RevokeKey", client="alice")
        is_revoked.set()
        assert (await last).status == 200
        new = (await cluster.admin("CreateKey", client="alice", plan="gold")).key
        assert [(await cluster.check("a", new)).status for _ in range(2)] == [200, 429]


@on_loop
async def test_metrics_are_labeled_by_plan_and_never_decrease(tmp_path: Path) -> None:
    async with quota_cluster(tmp_path) as cluster:
        authorizer = (await cluster.services["a"].components()).authorizer
        for client, calls in (("bob", 2), ("carol", 3)):
            key = await cluster.key(client)
            for _ in range(calls):
                assert (await cluster.check("a", key)).status == 200
        gold = "kvstore_gateway_requests_total", "gold", "passed"
        assert metrics(cluster, "a")[gold] == 5
        await cluster.admin("RevokeKey", client="bob")
        await cluster.admin("GetUsage")
        assert list(authorizer.accounts) == ["carol"]
        assert metrics(cluster, "a")[gold] == 5
        await cluster.admin("SetPlan", plan={"name": "free"})
        await cluster.admin("ChangePlan", client="carol", plan="free")
        assert (await cluster.check("a", key)).status == 200
        found = metrics(cluster, "a")
        assert (found[gold], found[gold[0], "free", "passed"]) == (5, 1)
        assert not any("carol" in labels for labels in found)
