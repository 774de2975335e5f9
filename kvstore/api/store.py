"""`ExtensionContext.store`: keys and leases."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.memory import CLIENT
from kvstore.errors import LEASE_NOT_FOUND, PROPOSAL_DROPPED, EtcdError
from kvstore.frontends.grpc import validation
from kvstore.frontends.grpc.keys import AsyncKV
from kvstore.pb import rpc_pb2
from kvstore.store.member.callbacks import Done, awaited
from kvstore.store.member.indexes.indexer import do_nothing
from kvstore.store.member.leases.calls import Renewal
from kvstore.store.member.reads.metered_read import read_metered
from kvstore.store.statemachine import quota
from kvstore.store.statemachine.command import CommandKind

if TYPE_CHECKING:
    from kvstore.store.member.data.backups import Pack, TimeMarkSource, Warn
    from kvstore.store.member.indexes.key_change import KeyChange
    from kvstore.store.member.indexes.key_indexer import KeyIndexer
    from kvstore.store.member.member import Member
    from kvstore.store.member.reads.read_jobs import Caller, Reading
    from kvstore.store.member.results import BatchResult, ReadResult
    from kvstore.store.statemachine.auth.principal import Principal
    from kvstore.store.statemachine.command import BatchItem
    from kvstore.store.statemachine.estimates import Estimate
    from kvstore.store.statemachine.reads.view import StateView
    from kvstore.store.statemachine.results import ApplyResult, Change
    from kvstore.store.statemachine.write_txn import LostLock
    from kvstore.store.watch.stream import WatchStream

_SUCCEEDED: Final = rpc_pb2.TxnResponse(succeeded=True).SerializeToString()
_KINDS: Final[dict[Any, int]] = {
    rpc_pb2.PutRequest: CommandKind.PUT,
    rpc_pb2.DeleteRangeRequest: CommandKind.DELETE_RANGE,
    rpc_pb2.TxnRequest: CommandKind.TXN,
}


class StoreApi:
    """The replicated key-value store.

    Reads check no permissions, except those of `for_caller`. Each write names its principal: a
    client's, None for an anonymous client, or `MEMBER` for the extension itself. Every member
    checks that principal's permissions when it applies the write, and the quotas of its keys and
    leases. A write beyond a quota fails with an error for which `is_over_quota` is true.

    A write takes its turn among those of its user. If it has none, it counts for the connection of
    the HTTP request that the current task handles.
    """

    def __init__(self, member: Member) -> None:
        self._member = member

    def for_caller(self, caller: Caller) -> AsyncKV:
        """Returns reads and transactions with the permissions of the caller of an RPC."""
        return AsyncKV(self._member, caller)

    # ---- reads -----------------------------------------------------------------------------

    @property
    def revision(self) -> int:
        """The revision of this member's state."""
        return self._member.revision

    @property
    def compact_revision(self) -> int:
        """The revision before which the history has been discarded."""
        return self._member.machine.compact_revision

    @property
    def first_revision(self) -> int:
        """The revision to which the last restore or --force-new-cluster jumped, or 0."""
        lost_revisions = self._member.machine.incarnation.lost_revisions
        return lost_revisions[-1][1] if lost_revisions else 0

    def linearize(self) -> Awaitable[None]:
        """Waits until this member's state has everything that was committed before this call."""
        return self._member.linearize()

    async def range(self, request: rpc_pb2.RangeRequest) -> rpc_pb2.RangeResponse:
        """Reads a range for the extension itself, which is not charged to the clients' memory."""
        result: ReadResult = await awaited(lambda done: self._member.kv.range(request, done))
        return rpc_pb2.RangeResponse.FromString(result.body)

    async def ranges(
        self, requests: Sequence[rpc_pb2.RangeRequest], *, linearizable: bool
    ) -> tuple[int, list[rpc_pb2.RangeResponse]]:
        """Reads ranges at one revision, for a client. Returns the revision and the responses."""
        request = rpc_pb2.TxnRequest(
            success=[rpc_pb2.RequestOp(request_range=each) for each in requests]
        )
        result: ReadResult = await awaited(
            lambda done: self._member.kv.read_txn(request, not linearizable, done)
        )
        responses = rpc_pb2.TxnResponse.FromString(result.body).responses
        return result.revision, [each.response_range for each in responses]

    def range_chunks(
        self, request: rpc_pb2.RangeRequest, max_bytes: int
    ) -> AsyncIterator[tuple[int, bytes, bool]]:
        """Reads a large range at one revision. Yields that revision, an encoded RangeResponse of
        about `max_bytes`, and whether it is the last."""
        return self._member.kv.range_chunks(request, max_bytes)

    def read[T](
        self, job: Reading[T], done: Done[T], *, linearizable: bool, short: bool = False
    ) -> None:
        """Runs a job on a view of the state, in time slices, and passes its result to `done`. A
        `short` job does not wait behind long ones. Any exception but EtcdError stops the member."""
        self._member.kv.read(job, done, linearizable=linearizable, short=short)

    def read_async[T](
        self, job: Reading[T], *, linearizable: bool, copies: int = 0
    ) -> Awaitable[T]:
        """Like `read`, but returns the result. A read for a client passes `copies`: that multiple
        of the result's size stays reserved until the current task ends or reads again."""
        if copies:
            return read_metered(self._member.kv, job, copies=copies, linearizable=linearizable)
        return self._member.kv.read_async(job, linearizable=linearizable)

    # ---- reads that do not wait ------------------------------------------------------------

    @property
    def is_paused(self) -> bool:
        """Whether reads wait, because this member is replacing its store."""
        return self._member.kv.paused

    def peek(self, keys: Sequence[bytes]) -> list[bytes | None] | None:
        """Returns the encoded KeyValue of each key in this member's state, or None for a missing
        key. Returns None instead of the list if the store is paused."""
        return self._member.kv.peek(keys)

    def peek_view(self) -> StateView:
        """Returns a view of this member's state for a `with` block that neither waits nor
        writes."""
        return self._member.machine.peek()

    def is_cached(self, key: bytes) -> bool:
        """Returns whether a write can find a key's value without reading the disk."""
        return self._member.machine.is_cached(key)

    def raise_if_failed(self) -> None:
        """Raises if the store has failed. An index that catches the exceptions of a `peek_view`
        calls this, so that the member stops instead of responding."""
        self._member.machine.settle()

    # ---- following changes -----------------------------------------------------------------

    def follow(
        self,
        name: str,
        prefixes: Iterable[bytes],
        apply: Callable[[Sequence[KeyChange]], None],
        *,
        on_ready: Callable[[], None] = do_nothing,
    ) -> KeyIndexer:
        """Returns an indexer that passes the keys under `prefixes`, and then their changes, to
        `apply`. The caller starts it. See docs/internals/derived-indexes.md."""
        return self._member.kv.follow(name, prefixes, apply, on_ready=on_ready)

    def follow_encoded(
        self,
        name: str,
        prefixes: Iterable[bytes],
        apply: Callable[[Sequence[Change]], None],
        *,
        held_keys: Callable[[], Iterable[bytes]] | None,
        on_gap: Callable[[], None] = do_nothing,
        on_ready: Callable[[], None] = do_nothing,
        is_quick: Callable[[Sequence[Change]], bool] | None = None,
    ) -> KeyIndexer:
        """Like `follow`, for a large index that decodes only what it needs. `held_keys` lists the
        keys that it holds. With None, it receives events only."""
        return self._member.kv.follow_encoded(
            name,
            prefixes,
            apply,
            held_keys=held_keys,
            on_gap=on_gap,
            on_ready=on_ready,
            is_quick=is_quick,
        )

    def watch(
        self, ranges: Iterable[tuple[bytes, bytes]], wake: Callable[[], None]
    ) -> tuple[int, WatchStream]:
        """Watches (key, range end) pairs as a client would. Returns the revision after which the
        stream has every change, and the stream, which the caller closes. `wake` is called when the
        stream has output, and must only schedule work."""
        hub = self._member.kv.watches
        revision, stream = hub.current, hub.open(wake)
        for key, range_end in ranges:
            create = rpc_pb2.WatchCreateRequest(key=key, range_end=range_end)
            stream.request(rpc_pb2.WatchRequest(create_request=create))
        return revision, stream

    def subscribe_to_lost_locks(self, callback: Callable[[LostLock], None]) -> None:
        """Passes each of Consul's locks whose session ends to `callback`."""
        self._member.kv.subscribe_to_lost_locks(callback)

    # ---- writes ----------------------------------------------------------------------------

    def write(
        self,
        request: rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest | rpc_pb2.TxnRequest,
        principal: Principal | None,
    ) -> Awaitable[ApplyResult]:
        """Replicates a put, a deletion or a transaction."""
        kind = _KINDS[type(request)]
        return self._member.write_async(kind, request.SerializeToString(), principal, CLIENT.get())

    async def transact(self, payload: bytes, principal: Principal | None, term: int = 0) -> int:
        """Replicates an encoded TxnRequest. Returns its revision, or 0 if a comparison has failed,
        a lease that it uses has ended, or the given `term` is over."""
        try:
            result: ApplyResult = await awaited(
                lambda done: self._member.write(
                    CommandKind.TXN, payload, done, principal, term, None, CLIENT.get()
                )
            )
        except EtcdError as error:
            if error == LEASE_NOT_FOUND or (term and error == PROPOSAL_DROPPED):
                return 0
            raise
        return result.revision if result.body.startswith(_SUCCEEDED) else 0

    def write_batch(
        self, items: Sequence[BatchItem], principal: Principal | None, *, if_term: int = 0
    ) -> Awaitable[BatchResult]:
        """Replicates independent conditional changes of single keys as one revision, and checks
        the quota. With `if_term`, the batch applies only in that term. The caller must check each
        outcome, including its `space_error`."""
        return self._member.kv.write_batch_async(items, if_term=if_term, principal=principal)

    def propose(
        self,
        kind: int,
        payload: bytes,
        done: Done[ApplyResult],
        principal: Principal | None,
        estimate: Estimate | None = None,
        peer: str = "",
    ) -> None:
        """Replicates an entry of any `CommandKind`, and passes its result to `done`. An `estimate`
        of its cost saves the member a read.

        `peer` identifies a client without a user, because a callback may run in the context of
        another request. One client's entries are proposed in the order of the calls, unless their
        cost must be measured.
        """
        self._member.write(kind, payload, done, principal, 0, estimate, peer)

    def has_feature(self, name: str) -> bool:
        """Returns whether the cluster has enabled a feature, so that its entries may be used."""
        return name in self._member.machine.features

    def enable_feature(self, name: str) -> Awaitable[None]:
        """Enables a feature. Raises FAILED_PRECONDITION if a member does not support it."""
        return self._member.maintenance.features.demand(name)

    # ---- limits ----------------------------------------------------------------------------

    @property
    def max_request_bytes(self) -> int:
        """The value of --max-request-bytes, to which an extension must limit a client's write."""
        return self._member.config.max_request_bytes

    @property
    def records_limit_bytes(self) -> int:
        """The share of the quota for one kind of records that an extension stores for itself."""
        config = self._member.config
        return quota.records_limit_bytes(
            config.quota_bytes or quota.DEFAULT_QUOTA_BYTES, config.auto_compaction_quota_percent
        )

    @property
    def quota_charged_bytes(self) -> int:
        """The part of the quota that this member cannot free by itself."""
        return self._member.maintenance.quota.charged_bytes

    def check_quota(self, cost_bytes: int) -> None:
        """Raises NO_SPACE or DISK_SPACE_LOW if a write of this cost must be rejected. Call it
        before a `write`, `transact` or `propose` that adds a client's data."""
        validation.check_quota(self._member, cost_bytes)

    def has_room_for(self, cost_bytes: int) -> bool:
        """Returns whether this much new data fits, if necessary in place of the history."""
        return self._member.maintenance.quota.has_room_for(cost_bytes)

    # ---- leases ----------------------------------------------------------------------------

    @property
    def min_lease_ttl_s(self) -> int:
        """The TTL to which the cluster raises a shorter one."""
        return self._member.machine.config.min_lease_ttl_s

    def new_lease_id(self) -> int:
        """Returns an ID that no member has used."""
        return self._member.leases.new_id()

    def wait_for_sessions(self) -> Awaitable[None]:
        """Waits until clients may start sessions, which a restore delays. Call it before granting
        a lease with which a client can acquire a lock."""
        return self._member.restored.wait_for_sessions()

    def grant(self, lease_id: int, ttl_s: int, principal: Principal | None) -> Awaitable[object]:
        """Grants a lease with an ID from `new_lease_id`."""
        request = rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=ttl_s)
        return self._member.write_async(
            CommandKind.LEASE_GRANT, request.SerializeToString(), principal, CLIENT.get()
        )

    async def revoke(self, lease_id: int, principal: Principal | None) -> None:
        """Revokes a lease and deletes its keys. Idempotent."""
        payload = rpc_pb2.LeaseRevokeRequest(ID=lease_id).SerializeToString()
        try:
            await self._member.write_async(
                CommandKind.LEASE_REVOKE, payload, principal, CLIENT.get()
            )
        except EtcdError as error:
            if error != LEASE_NOT_FOUND:
                raise

    def renew(self, lease_id: int, principal: Principal | None) -> Awaitable[bool]:
        """Renews a lease if the principal may write all its keys. Returns False if it is gone."""
        return self._member.renewals.renew(lease_id, principal)

    def keep_alive_async(self, lease_id: int) -> Awaitable[int]:
        """Renews a lease without checking permissions, which the caller must have done. Returns its
        TTL, or 0 if it is gone. Use `renew` for a client that this member has not checked because
        authentication seems to be disabled."""
        return awaited(lambda done: self._member.leases.keep_alive(lease_id, done, permitted=True))

    def keep_many_alive(self, lease_ids: Sequence[int], done: Done[list[int]]) -> None:
        """Like `keep_alive_async`, for up to `MAX_RENEWALS_PER_CALL` leases. A negative
        TTL means that the lease depends on a pending entry, and the caller should retry."""
        self._member.leases.renew(Renewal(lease_ids, permitted=True, wait=False), done)

    def keeping_alive(
        self, lease_ids: Iterable[int], principal: Principal | None, *, revives: bool = True
    ) -> AbstractContextManager[None]:
        """Keeps leases alive during a block in which their client waits and cannot renew them.
        With `revives`, an instance that has missed a heartbeat also gets its status back."""
        return self._member.renewals.keeping_alive(lease_ids, principal, revives)

    def has_lease(self, lease_id: int) -> bool:
        """Returns whether this member's state has a lease."""
        return lease_id in self._member.machine.leases

    def was_ended_by_restore(self, lease_id: int) -> bool:
        """Returns whether a restore has ended a lease that has not expired yet."""
        return self._member.restored.has_ended(lease_id)

    async def remaining_ttl_s(self, lease_id: int) -> int:
        """Returns a lease's remaining time according to the leader, or -1 if it is gone."""
        return (await self._member.leases.times(lease_id, False)).ttl

    # ---- backups ---------------------------------------------------------------------------

    def stream_backup[T](self, chunk_bytes: int, pack: Pack[T], warn: Warn) -> AsyncIterator[T]:
        """Yields what `pack` makes of the parts of a backup, which are multiples of `chunk_bytes`.
        Calls `warn` first if it may be stale. Reserves room for it on the data directory's disk."""
        return self._member.maintenance.backups.messages(chunk_bytes, pack, warn, to_data_disk=True)

    def include_time_marks(self, marks: TimeMarkSource) -> None:
        """Makes all later backups include these marks, so that they can be restored to a time."""
        self._member.maintenance.backups.include_time_marks(marks)
