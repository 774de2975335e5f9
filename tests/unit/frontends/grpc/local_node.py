"""A single-member fake node without Raft. It uses the real state machine and watch hub, and applies
writes immediately."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

from kvstore import errors
from kvstore.base.metrics import Metrics
from kvstore.errors import EtcdError
from kvstore.frontends.grpc.call import Call
from kvstore.pb import rpc_pb2
from kvstore.store.member.callbacks import Done, awaited
from kvstore.store.member.clients.user_accounts import UserAccounts
from kvstore.store.member.clients.work_account import WorkAccount
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.backups import Pack
from kvstore.store.member.leases.calls import LeaseCalls
from kvstore.store.member.results import LeaseTimes, MemberStatus, ReadResult
from kvstore.store.member.users import Users
from kvstore.store.statemachine import AuthState, Job, Principal, StateView
from kvstore.store.statemachine.command import CommandKind, encode, encode_as, expiry_payload
from kvstore.store.statemachine.features import KNOWN, features_payload
from kvstore.store.statemachine.jobs import run
from kvstore.store.statemachine.machine import StateMachine
from kvstore.store.statemachine.membership import MemberRecord
from kvstore.store.watch.hub import WatchHub
from raft.types import Entry, EntryKind
from tests.support.memory_store import MemoryStore

TICK_S = 0.02
MEMBER_ID = 0x8E9E05C52164694D
CLUSTER_ID = 0xCDF818194E3A8C32


def config(**changes: Any) -> MemberConfig:
    """A configuration that needs no disk and no peers."""
    values: dict[str, Any] = {
        "name": "local",
        "data_dir": Path("/nonexistent"),
        "listen_peer_urls": (),
        "advertise_peer_urls": ("http://localhost:2380",),
        "advertise_client_urls": ("http://localhost:2379",),
        "initial_cluster": {},
    }
    return MemberConfig(**(values | changes))


class LocalUsers(Users):
    """User management for a single member, which always supports the auth feature."""

    def __init__(self, node: LocalNode) -> None:
        super().__init__(node, None, self._allow, AsyncMock())  # type: ignore[arg-type]
        self.callback: Callable[[AuthState, Any], None] = lambda _auth, _logins: None

    @property
    def applied_index(self) -> int:
        return self._member.machine.applied_index

    last_index = applied_index

    def subscribe(self, callback: Callable[[AuthState, Any], None]) -> None:
        self.callback = callback

    async def _allow(self, feature: str) -> None:
        features = features_payload({feature: KNOWN[feature]}, [MEMBER_ID])
        await self._member.write_async(CommandKind.FEATURES, features)


class LocalLeases(LeaseCalls):
    """Leases with their deadlines. A subclass, because compiled callers check the type."""

    def __init__(self, machine: StateMachine, generator: random.Random) -> None:
        self._machine = machine
        self._random = generator
        self.deadlines: dict[int, float] = {}

    def keep_alive(
        self, lease_id: int, done: Done, *, permitted: bool = False, revives: bool = True
    ) -> None:
        done(self._renew(lease_id), None)

    def try_renew(self, lease_id: int) -> int:
        return 0 if self._machine.auth.enabled else self._renew(lease_id)

    def _renew(self, lease_id: int) -> int:
        lease = self._machine.leases.get(lease_id)
        if lease is None:
            return 0
        self.deadlines[lease_id] = time.monotonic() + lease.ttl_s
        return lease.ttl_s

    async def times(self, lease_id: int, keys: bool) -> LeaseTimes:
        lease = self._machine.leases.get(lease_id)
        if lease is None:
            return LeaseTimes(-1, 0, [])
        with self._machine.view() as view:
            attached = run(view.lease_keys(lease_id)) if keys else []
        left = self.deadlines[lease_id] - time.monotonic()
        return LeaseTimes(int(left), lease.ttl_s, attached)

    def ids(self) -> list[int]:
        return sorted(self.deadlines, key=self.deadlines.__getitem__)

    def new_id(self) -> int:
        return self._random.randrange(1, 2**63)


class LocalNode:
    """The part of `Node` that the API services use, with attributes that tests can set. It is also
    its own `kv`, `cluster`, `maintenance` and `status`."""

    def __init__(self, **changes: Any) -> None:
        self.config = config(**changes)
        self.kv = self.cluster = self.maintenance = self.status = self
        self.id = CLUSTER_ID
        self.member_id = MEMBER_ID
        self.leader_id = MEMBER_ID
        self.recently_lost_leader = False
        self.is_isolated = False
        self.is_learner = False
        self.connected_members: list[int] = []
        self.remote_members: list[int] = []
        self.register_rpc = Mock()
        self.disk = SimpleNamespace(fenced_error=None)
        self.hashes = SimpleNamespace(at=self._hash_kv, of_state=self._hash)
        self.backups = SimpleNamespace(messages=self._backup)
        self.staleness = SimpleNamespace(error=None, credential_error=None)
        self.restored = SimpleNamespace(delays_sessions=False, wait_for_sessions=AsyncMock())
        self.stopped = False
        self.full = False
        self.waits_for_alarm = 0
        self.held_writes: list[Callable[[], None]] | None = None
        """If a list, writes are queued in it until the test runs them."""
        self.moved_to: int | None = None
        self.later_s = 0.0
        """Offset added to both clocks."""
        self.machine = StateMachine(MemoryStore(StateMachine.TABLES))
        self.machine.bootstrap(
            [
                MemberRecord(
                    MEMBER_ID, "local", ("http://localhost:2380",), ("http://localhost:2379",)
                )
            ],
            index=1,
            term=1,
        )
        self._random = random.Random(7)
        self.watches = WatchHub(
            self.machine,
            self.header,
            max_response_bytes=self.config.max_request_bytes + 512 * 1024,
            random=self._random.randrange,
            on_behind=self._behind,
        )
        self.metrics = Metrics()
        self.peer_rpc = SimpleNamespace(call=AsyncMock(return_value=None))
        self.users = LocalUsers(self)
        self.accounts = UserAccounts(lambda: self.machine, self.clock)
        self.work = WorkAccount(self.clock, 5.0)
        self.features = SimpleNamespace(
            demand=self.users._allow,
            has_member_before_1_1=AsyncMock(return_value=False),
        )
        self.renewals = SimpleNamespace(
            keeping_alive=lambda _leases, _principal: nullcontext(),
            renew_if_permitted=self._renew_if_permitted,
        )
        self._pumping = False
        self.leases = LocalLeases(self.machine, self._random)
        self._ticker: asyncio.TimerHandle | None = None

    @property
    def is_leader(self) -> bool:
        return self.leader_id == self.member_id

    def clock(self) -> float:
        return time.monotonic() + self.later_s

    def wall_ms(self) -> int:
        return int((time.time() + self.later_s) * 1000)

    def start(self) -> None:
        self._ticker = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def stop(self) -> None:
        self.stopped = True
        if self._ticker is not None:
            self._ticker.cancel()

    @property
    def revision(self) -> int:
        return self.machine.revision

    def header(self, revision: int) -> bytes:
        header = rpc_pb2.ResponseHeader(
            cluster_id=CLUSTER_ID, member_id=MEMBER_ID, revision=revision, raft_term=2
        )
        field: bytes = rpc_pb2.PutResponse(header=header).SerializeToString()
        return field

    # Writes

    def write(
        self,
        kind: int,
        payload: bytes,
        done: Done,
        principal: Principal | None = None,
        term: int = 0,
        estimate: object = None,
        peer: str = "",
    ) -> None:
        if self.held_writes is not None:
            self.held_writes.append(lambda: self._write(kind, payload, done, principal))
        else:
            self._write(kind, payload, done, principal)

    async def write_async(
        self, kind: int, payload: bytes, principal: Principal | None = None, peer: str = ""
    ) -> Any:
        return await awaited(lambda done: self.write(kind, payload, done, principal))

    def _write(
        self, kind: int, payload: bytes, done: Done, principal: Principal | None = None
    ) -> None:
        index = self.machine.applied_index + 1
        if principal is None or "auth" not in self.machine.features:
            data = encode(CommandKind(kind), index, payload)
        else:
            data = encode_as(principal.packed, CommandKind(kind), index, payload)
        batch = self.machine.begin([Entry(index, 1, EntryKind.NORMAL, data)])
        while not batch.step():
            pass
        self.users.callback(self.machine.auth, batch.logins)
        self.watches.publish(batch.changes)
        self._sync_leases()
        result = batch.results[0]
        if result.error is not None:
            done(None, result.error)
        else:
            done(result, None)

    def _behind(self) -> None:
        if not self._pumping:
            self._pumping = True
            asyncio.get_running_loop().call_soon(self._pump)

    def _pump(self) -> None:
        self._pumping = False
        if self.watches.pump():
            self._behind()

    # Reads

    def range(self, request: rpc_pb2.RangeRequest, done: Done, caller: Call | None = None) -> None:
        def reading(view: StateView) -> bytes:
            if caller is not None and view.auth.enabled:
                view.permit_range(caller.principal, request)
            return run(view.range(request)).body

        self._read(reading, done)

    async def read_async[T](self, start: Callable[[StateView], Job[T]], *, linearizable: bool) -> T:
        with self.machine.view() as view:
            return run(start(view))

    def range_response(
        self, request: rpc_pb2.RangeRequest, done: Done, caller: Call | None = None
    ) -> None:
        def whole(result: ReadResult | None, error: EtcdError | None) -> None:
            done(None if result is None else self.header(result.revision) + result.body, error)

        self.range(request, whole, caller)

    def read_txn(
        self,
        request: rpc_pb2.TxnRequest,
        serializable: bool,
        done: Done,
        caller: Call | None = None,
    ) -> None:
        def reading(view: StateView) -> bytes:
            if caller is not None and view.auth.enabled:
                run(view.permit_txn(caller.principal, request))
            return run(view.read_txn(request))

        self._read(reading, done)

    def _read(self, reading: Callable[[Any], bytes], done: Done) -> None:
        with self.machine.view() as view:
            try:
                result = ReadResult(view.revision, reading(view))
            except EtcdError as error:
                done(None, error)
                return
        done(result, None)

    async def range_chunks(
        self, request: rpc_pb2.RangeRequest, max_bytes: int, caller: Call | None = None
    ) -> AsyncIterator[tuple[int, bytes, bool]]:
        results: list[Any] = []
        self.range(request, lambda result, error: results.append(error or result), caller)
        if isinstance(results[0], EtcdError):
            raise results[0]
        whole = rpc_pb2.RangeResponse.FromString(results[0].body)
        while len(whole.kvs) > 10:
            piece = rpc_pb2.RangeResponse(kvs=whole.kvs[:10])
            del whole.kvs[:10]
            yield results[0].revision, piece.SerializeToString(), False
        yield results[0].revision, whole.SerializeToString(), True

    async def linearize(self) -> None:
        if not self.leader_id:
            raise errors.TIMEOUT

    # Leases

    def _sync_leases(self) -> None:
        now = time.monotonic()
        for lease_id, lease in self.machine.leases.items():
            self.leases.deadlines.setdefault(lease_id, now + lease.ttl_s)
        for lease_id in self.leases.deadlines.keys() - self.machine.leases.keys():
            del self.leases.deadlines[lease_id]

    def _tick(self) -> None:
        now = time.monotonic()
        due = [lease_id for lease_id, deadline in self.leases.deadlines.items() if deadline <= now]
        if due:
            payload = expiry_payload(1, due, 0)
            self._write(CommandKind.LEASE_EXPIRE, payload, lambda _result, _error: None)
        self.start()

    def _renew_if_permitted(self, lease_id: int, caller: Call, done: Done) -> None:
        try:
            with self.machine.view() as view:
                run(view.permit_leases(caller.principal, (lease_id,), writing=True))
        except EtcdError as error:
            done(None, error)
        else:
            self.leases.keep_alive(lease_id, done, permitted=True)

    # Members and maintenance

    async def add(
        self, peer_urls: list[str], is_learner: bool, _principal: object
    ) -> tuple[MemberRecord, list[MemberRecord]]:
        member = MemberRecord(77, "", tuple(peer_urls), (), is_learner)
        return member, [member, *self.machine.members.values()]

    async def remove(self, member_id: int, _principal: object) -> list[MemberRecord]:
        if member_id not in self.machine.members:
            raise errors.MEMBER_NOT_FOUND
        return []

    async def update(
        self, member_id: int, peer_urls: list[str], _principal: object
    ) -> list[MemberRecord]:
        if member_id not in self.machine.members:
            raise errors.MEMBER_NOT_FOUND
        return [self.machine.members[member_id]._replace(peer_urls=tuple(peer_urls))]

    async def promote(self, member_id: int, _principal: object) -> list[MemberRecord]:
        raise errors.MEMBER_NOT_LEARNER

    async def members(self, linearizable: bool) -> list[MemberRecord]:
        return list(self.machine.members.values())

    def alarms(self) -> list[tuple[int, int]]:
        return sorted(self.machine.alarms)

    async def _hash_kv(self, revision: int) -> Any:
        with self.machine.view() as view:
            return run(view.hash_kv(revision))

    async def _hash(self) -> int:
        with self.machine.view() as view:
            return int(run(view.hash()))

    async def defragment(self) -> None:
        pass

    def call_after_sweep(self, done: Callable[[], None]) -> None:
        while not self.machine.sweep(100):
            pass
        done()

    async def _backup(self, chunk: int, pack: Pack[Any], _warn: object) -> AsyncIterator[Any]:
        content = memoryview(bytes(range(256)) * 401 + b"tail" + bytes(252))
        for start in range(0, len(content), 2 * chunk):
            piece = content[start : start + 2 * chunk]
            for message in pack(piece, len(content) - start - len(piece)):
                yield message

    async def move_leader(self, target: int, timeout_s: float, _principal: object) -> None:
        if target not in self.machine.members:
            raise errors.BAD_LEADER_TRANSFEREE
        self.moved_to = target

    def endpoint(self) -> MemberStatus:
        index = self.machine.applied_index
        return MemberStatus(
            "3.6.0", 4096, 2048, self.leader_id, index, 2, index, [], self.is_learner, "3.6.0", 1
        )

    def over_quota(self, cost_bytes: int) -> bool:
        return self.full

    async def wait_for_alarm(self) -> None:
        self.waits_for_alarm += 1
