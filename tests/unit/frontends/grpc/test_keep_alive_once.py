"""Keep-alives as the Go client's KeepAliveOnce sends them, each on a new stream."""

from __future__ import annotations

import asyncio
import random
import sys
from collections import Counter
from pathlib import Path

import hpack
import pytest

from kvstore.errors import INVALID_AUTH_TOKEN, PERMISSION_DENIED, USER_EMPTY, Code
from kvstore.frontends.grpc.http2 import frames, limits
from kvstore.frontends.grpc.http2.connection import Connection
from kvstore.frontends.grpc.http2.deadlines import Deadlines
from kvstore.frontends.grpc.http2.dispatch import Dispatcher
from kvstore.frontends.grpc.http2.errors import ErrorCode
from kvstore.frontends.grpc.http2.responses import PREFIX, PREFIX_BYTES
from kvstore.frontends.grpc.http2.sessions import BidiCall
from kvstore.frontends.grpc.services.auth import PasswordLogin
from kvstore.pb import rpc_pb2
from kvstore.store.member.limits import RENEWAL_BATCH
from kvstore.store.member.member import Member
from kvstore.store.member.users import MEMBER, AuthChange
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.support.in_process.apis import build_api
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.frontends.grpc.test_users_on_members import CONFIG, Frontend, add, change
from tests.unit.store.member.nodes import Nodes, grant, running

PATH = "/etcdserverpb.Lease/LeaseKeepAlive"


class GoClient:
    """A connection to one member that sends the same frames as grpc-go."""

    def __init__(self, node: Member) -> None:
        loop = asyncio.get_running_loop()
        api = build_api(node, None, CONFIG)
        self.member = node
        self.method = api.table.get(PATH)
        self.logins = PasswordLogin(node, api.interceptors.authenticator, CONFIG)
        dispatcher = Dispatcher(api.table, 2000, Deadlines(loop.time, loop.call_later))
        self.connection = Connection(dispatcher, "test", clock=loop.time, on_output=lambda: None)
        self.connection.feed(frames.PREFACE + frames.settings(()))
        self._encoder, self._decoder = hpack.Encoder(), hpack.Decoder()
        self._stream_id = -1

    def send(self, lease: int, metadata: dict[str, str]) -> None:
        """Opens a stream and sends one request."""
        self.connection.feed(self.request(lease, metadata))

    def request(self, lease: int, metadata: dict[str, str]) -> bytes:
        """Returns the frames of a request on a new stream."""
        self._stream_id += 2
        head = {":method": "POST", ":scheme": "http", ":path": PATH}
        block = self._encoder.encode(head | {"content-type": "application/grpc"} | metadata)
        message = rpc_pb2.LeaseKeepAliveRequest(ID=lease).SerializeToString()
        return (
            frames.headers(self._stream_id, block, end_stream=False)
            + frames.data_head(PREFIX_BYTES + len(message), self._stream_id)
            + PREFIX.pack(0, len(message))
            + message
        )

    def receive(self) -> list[int | str]:
        """Returns the TTL or the error message if it has arrived."""
        self.connection.pump()
        received = frames.FrameSplitter().feed(b"".join(self.connection.out))
        self.connection.flushed()
        results: list[int | str] = []
        for kind, flags, _, payload in received:
            if kind == frames.DATA:
                response = rpc_pb2.LeaseKeepAliveResponse.FromString(payload[PREFIX_BYTES:])
                results.append(response.TTL)
            elif kind == frames.HEADERS and flags & frames.END_STREAM:
                results.append(dict(self._decoder.decode(payload))["grpc-message"])
        return results

    def cancel(self) -> None:
        self.connection.feed(self.half_close() + self.reset())

    def half_close(self) -> bytes:
        return frames.data_head(0, self._stream_id, frames.END_STREAM)

    def reset(self) -> bytes:
        return frames.rst_stream(self._stream_id, ErrorCode.CANCEL)

    async def keep_alive_once(self, lease: int, token: str = "") -> int | str:
        self.send(lease, {"token": token} if token else {})
        (result,) = await until_async(self.receive)
        self.cancel()
        return result


async def enable_auth(nodes: Nodes) -> tuple[list[GoClient], str]:
    """Returns a client per member, the leader's first, and the token of a user who may write k."""
    leader = await nodes.leader_of_all()
    frontend = Frontend(leader)
    await add(leader, frontend, "root", "root")
    await add(leader, frontend, "al", "role")
    await leader.users.change(AuthChange.ENABLE, b"", None)
    followers = [node for node in nodes.by_name.values() if node is not leader]
    clients = [GoClient(node) for node in (leader, *followers)]
    return clients, await clients[0].logins.log_in("al", "al", "")


async def collect(client: GoClient, count: int) -> list[int | str]:
    results: list[int | str] = []
    while len(results) < count:
        results += await until_async(client.receive)
    return results


async def grant_as_member(node: Member, ttl_s: int) -> int:
    request = rpc_pb2.LeaseGrantRequest(ID=node.leases.new_id(), TTL=ttl_s)
    await node.write_async(CommandKind.LEASE_GRANT, request.SerializeToString(), MEMBER)
    return int(request.ID)


@on_loop
async def test_closed_streams_are_counted_and_need_no_garbage_collection(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        client = GoClient(await nodes.leader())
        lease = await grant(client.member, 600)
        calls = []
        for _ in range(5):
            client.send(lease, {})
            calls += client.connection.streams.values()
            assert await until_async(client.receive) == [600]
            client.cancel()
        await asyncio.sleep(0)
        client.receive()
        assert all(type(call) is BidiCall for call in calls)
        unreferenced = [object()]
        assert {*map(sys.getrefcount, calls)} == {*map(sys.getrefcount, unreferenced)}
        method = client.method
        counts = method.started, method.received, method.sent, method.handled[Code.CANCELLED]
        assert counts == (5, 5, 5, 5)


@on_loop
async def test_only_resets_that_do_not_follow_a_response_are_a_flood(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "RESETS", 20)
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        lease = await grant(node, 600)
        client, pipelined, impatient, skipping = (GoClient(node) for _ in range(4))
        for number in range(100):
            client.send(lease, {})
            assert await until_async(client.receive) == [600]
            client.connection.feed(client.half_close())
            if number % 2:  # the server closes the stream before the reset arrives
                client.connection.pump()
                client.connection.flushed()
            client.connection.feed(client.reset())
        assert not client.connection.finished
        client.connection.feed(client.reset() * 200)
        assert client.connection.finished
        for _ in range(25):
            pipelined.connection.feed(pipelined.request(lease, {}) + pipelined.reset())
            impatient.send(lease + 1, {})  # an unknown lease gets no immediate response
            impatient.cancel()
            skipping._stream_id += 100  # unused stream IDs must not raise the allowance
            skipping.connection.feed(skipping.request(lease, {}) + skipping.reset())
        for flooder in (pipelined, impatient, skipping):
            assert flooder.connection.out[-1].endswith(b"too many stream resets")
            assert not flooder.connection.streams


@on_loop
async def test_rejected_stream_does_not_count_against_the_stream_limit(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        client = GoClient(await nodes.leader())
        client.send(1, {"client-api-version": "é"})
        assert client.receive() == ["etcdserver: invalid client api version"]
        assert not client.connection.streams


@pytest.mark.integration
@on_loop
async def test_every_member_applies_the_current_permissions(tmp_path: Path) -> None:
    rng = random.Random(45)
    async with running(tmp_path, "a", "b", "c") as nodes:
        clients, token = await enable_auth(nodes)
        leader = clients[0]
        lease = await grant_as_member(leader.member, 600)
        attached = granted = False
        for _ in range(40):
            writer = rng.choice(clients)
            step = rng.choice(("attach", "grant", "login"))
            if step == "attach":
                attached = not attached
                put = rpc_pb2.PutRequest(key=b"other", lease=lease if attached else 0)
                await writer.member.write_async(CommandKind.PUT, put.SerializeToString(), MEMBER)
            elif step == "login":
                token = await writer.logins.log_in("al", "al", "")
            elif granted := not granted:
                perm = {"key": b"other", "permType": "WRITE"}
                kind = AuthChange.ROLE_GRANT_PERMISSION
                await change(writer.member, kind, MEMBER, name="role", perm=perm)
            else:
                kind = AuthChange.ROLE_REVOKE_PERMISSION
                await change(writer.member, kind, MEMBER, role="role", key=b"other")
            expected = PERMISSION_DENIED.message if attached and not granted else 600
            for client in rng.sample(clients, 3):
                assert await client.keep_alive_once(lease, token) == expected
        for client in clients:
            assert await client.keep_alive_once(lease + 1, token) == 0
            assert await client.keep_alive_once(lease) == USER_EMPTY.message
        await change(clients[1].member, AuthChange.USER_DELETE, MEMBER, name="al")
        for client in clients:
            assert await client.keep_alive_once(lease, token) == INVALID_AUTH_TOKEN.message


@on_loop
async def test_renewals_that_share_a_read_get_their_own_results(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b") as nodes:
        clients, token = await enable_auth(nodes)
        node = clients[0].member
        short, long, forbidden = [await grant_as_member(node, ttl_s) for ttl_s in (500, 600, 700)]
        put = rpc_pb2.PutRequest(key=b"other", lease=forbidden)
        await node.write_async(CommandKind.PUT, put.SerializeToString(), MEMBER)
        for client in clients:
            assert await client.keep_alive_once(short, token) == 500
            for _ in range(RENEWAL_BATCH // 4):  # more than one batch
                for lease in (short, forbidden, long, forbidden + 1):
                    client.send(lease, {"token": token})
                client.send(short, {})
            results = await collect(client, RENEWAL_BATCH // 4 * 5)
            expected = (500, PERMISSION_DENIED.message, 600, 0, USER_EMPTY.message)
            assert Counter(results) == dict.fromkeys(expected, RENEWAL_BATCH // 4)


@on_loop
async def test_renewal_shares_a_read_only_until_its_round_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "a") as nodes:
        (client,), token = await enable_auth(nodes)
        users, batches = client.member.users, []
        check = users.check_renewals
        monkeypatch.setattr(users, "check_renewals", lambda *a: (batches.append(a[0]), check(*a)))
        runtime = runtime_of(client.member)
        runtime.core.jobs.paused = True  # The first read is confirmed, but does not complete.
        client.send(1, {"token": token})
        client.send(2, {"token": token})
        runtime.loop.turn_now()
        client.send(3, {"token": token})
        runtime.core.jobs.paused = False
        assert await collect(client, 3) == [0, 0, 0]
        assert [[lease for _, lease in batch] for batch in batches] == [[1, 2], [3]]


@on_loop
async def test_stuck_batch_neither_blocks_nor_authorizes_later_renewals(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b") as nodes:
        (leader, follower), token = await enable_auth(nodes)
        expiring, lease = [await grant_as_member(leader.member, 600) for _ in range(2)]
        leader.member.leases.mark_expiring([expiring])  # Its renewal waits for the revocation.
        leader.send(expiring, {"token": token})
        await until_async(lambda: runtime_of(leader.member).core.lessor._waiting)
        assert await leader.keep_alive_once(lease, token) == 600
        await change(follower.member, AuthChange.USER_DELETE, MEMBER, name="al")
        assert await leader.keep_alive_once(lease, token) == INVALID_AUTH_TOKEN.message


@on_loop
async def test_leader_waits_for_a_committed_permission_change(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b") as nodes:
        (leader, follower), token = await enable_auth(nodes)
        lease = await grant_as_member(leader.member, 600)
        assert await leader.keep_alive_once(lease, token) == 600
        applier = runtime_of(leader.member).core.applier
        applier._paused = True
        await change(follower.member, AuthChange.USER_DELETE, MEMBER, name="al")
        leader.send(lease, {"token": token})
        assert not leader.receive()
        applier._paused = False
        runtime_of(leader.member).loop.wake()
        assert await until_async(leader.receive) == [INVALID_AUTH_TOKEN.message]


@on_loop
async def test_stalled_follower_keeps_the_lease_alive_while_the_client_waits(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", "b") as nodes:
        (leader, follower), token = await enable_auth(nodes)
        lease = await grant_as_member(leader.member, 2)
        assert await follower.keep_alive_once(lease, token) == 2
        jobs = runtime_of(follower.member).core.jobs
        jobs.paused = True
        follower.send(lease, {"token": token})
        await asyncio.sleep(4)
        assert lease in leader.member.machine.leases
        assert not follower.receive()
        follower.cancel()
        await until_async(lambda: lease not in leader.member.machine.leases)
        jobs.paused = False
        runtime_of(follower.member).loop.wake()
        await until_async(lambda: not follower.member.renewals._pending)


@on_loop
async def test_steady_renewals_never_wait_unless_the_quorum_is_lost(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader_of_all()
        lease = await grant(leader, 600)
        lifetime_s = runtime_of(leader).timing.confirmed_s
        await leader.linearize()
        # Real time passes too, so a busy host may let single confirmations expire.
        longest = streak = 0
        for _ in range(200):
            streak = streak + 1 if leader.leases.try_renew(lease) else 0
            longest = max(longest, streak)
            if not streak:
                await leader.linearize()
            await asyncio.sleep(lifetime_s / 20)
        assert longest > 25
        await leader.linearize()
        for node in nodes.by_name.values():
            if node is not leader:
                await node.stop()
        for _ in range(21):
            leader.leases.try_renew(lease)
            await asyncio.sleep(lifetime_s / 20)
        assert leader.leases.try_renew(lease) == 0


@pytest.mark.patches
@on_loop
async def test_deposed_leader_does_not_authorize_even_if_its_clocks_stopped(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        (old, follower, _), token = await enable_auth(nodes)
        lease = await grant_as_member(old.member, 600)
        assert await old.keep_alive_once(lease, token) == 600
        # A paused virtual machine receives nothing, and may see no time pass.
        core = runtime_of(old.member).core
        paused_at, paused_wall = core.rounds.confirmed_at, core.rounds._confirmed_wall
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(core, "clock", lambda: paused_at)
            patch.setattr(old.member, "clock", lambda: paused_at)
            patch.setattr(core.rounds, "_wall_s", lambda: paused_wall)
            patch.setattr(core, "tick", lambda: None)
            patch.setattr(core, "receive", lambda _messages: None)
            await until_async(
                lambda: follower.member.leader_id not in (0, old.member.member_id), timeout_s=30
            )
            await change(follower.member, AuthChange.USER_DELETE, MEMBER, name="al")
            assert old.member.is_leader
            old.send(lease, {"token": token})
            assert not old.receive()
        (result,) = await until_async(old.receive)
        assert isinstance(result, str)
