"""`ExtensionContext.member`: this member, its peers and its background tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvstore.frontends.grpc.member_barrier import MemberBarrier
from kvstore.frontends.grpc.raft_position import fetch_position
from kvstore.store.member.maintenance import cleanup, wall_clocks

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

    from kvstore.base.supervisor import Supervisor, Work
    from kvstore.frontends.grpc.services.method_table import Parts
    from kvstore.store.member.member import Member
    from kvstore.store.member.results import MemberStatus, RaftPosition
    from kvstore.store.statemachine.membership import MemberRecord


class MemberApi:
    """The member in which an extension runs."""

    def __init__(
        self, member: Member, metrics: CollectorRegistry, shared: Parts, datacenter: str, host: str
    ) -> None:
        self._member = member
        self._shared = shared
        self.metrics = metrics
        """The collectors of /metrics. An extension registers its own."""
        self.datacenter = datacenter
        """The value of --datacenter."""
        self.host = host
        """The host name, without a port, by which clients reach this member."""

    # ---- identity --------------------------------------------------------------------------

    @property
    def id(self) -> int:
        """This member's ID."""
        return self._member.member_id

    @property
    def name(self) -> str:
        """The value of --name."""
        return self._member.config.name

    @property
    def cluster_id(self) -> int:
        """The cluster's ID."""
        return self._member.cluster.id

    @property
    def data_dir(self) -> Path:
        """The data directory, for temporary files that belong on the same disk."""
        return self._member.config.data_dir

    @property
    def is_learner(self) -> bool:
        """Whether this member has no vote."""
        return self._member.cluster.is_learner

    # ---- time ------------------------------------------------------------------------------

    def clock(self) -> float:
        """Returns the monotonic time in seconds."""
        return self._member.clock()

    def wall_ms(self) -> int:
        """Returns the Unix time in milliseconds. It can jump, so never use it for a deadline."""
        return self._member.wall_ms()

    def median_wall_ms(self) -> Awaitable[int]:
        """Returns the median Unix time of the members, which is right if most of them are."""
        return wall_clocks.median_clock_ms(self._member)

    def earliest_wall_ms(self) -> Awaitable[int]:
        """Returns the earliest Unix time of the members, so that nothing is deleted too early.
        Returns 0 unless a quorum responds."""
        return wall_clocks.earliest_clock_ms(self._member)

    def ages(self, trusted_s: float = 0.0) -> wall_clocks.Ages:
        """Returns a new measure of the age of stored timestamps, which clock jumps do not
        affect."""
        return wall_clocks.Ages(self._member, trusted_s)

    # ---- leadership ------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this member believes that it is the leader."""
        return self._member.is_leader

    @property
    def leader_id(self) -> int:
        """The leader's ID, or 0 if it is unknown. Reads may then be stale, and writes fail."""
        return self._member.leader_id

    @property
    def term(self) -> int:
        """The Raft term. A write can be made conditional on it."""
        return self._member.term

    @property
    def election_s(self) -> float:
        """The election timeout."""
        return self._member.cluster.timing.election_s

    @property
    def is_isolated(self) -> bool:
        """Whether this member has had no working leader for an election timeout."""
        return self._member.cluster.is_isolated

    @property
    def out_of_contact_s(self) -> float:
        """For how long this member has had no connection to a leader. Infinite before the first."""
        return self._member.cluster.out_of_contact_s

    def has_leader_lease(self) -> bool:
        """Returns whether this member is the leader and may read without a quorum's confirmation.
        Unlike `StoreApi.linearize`, this trusts the members' clocks to run at similar rates."""
        return self._member.cluster.has_leader_lease()

    def caught_up_term(self) -> int:
        """Returns the term if this member is the leader and has applied all committed entries, or
        else 0. A write that is conditional on that term needs no linearizable read before it."""
        return self._member.cluster.caught_up_term()

    # ---- condition -------------------------------------------------------------------------

    @property
    def is_available(self) -> bool:
        """False if this member is stopping, or does not serve clients because of its disk."""
        return not (self._member.stopped or self._member.maintenance.disk.fenced)

    @property
    def free_disk_bytes(self) -> int:
        """The free space of the fullest disk that this member uses."""
        return self._member.maintenance.disk.free_bytes

    def status(self) -> MemberStatus:
        """Returns what `kvstore endpoint status` shows."""
        return self._member.status.endpoint()

    def alarms(self) -> list[tuple[int, int]]:
        """Returns the cluster's active alarms as (member ID, type)."""
        return self._member.status.alarms()

    def record_stages(self) -> None:
        """Starts measuring where the requests in a `TraceScope` spend their time."""
        self._member.status.record_stages()

    # ---- peers -----------------------------------------------------------------------------

    @property
    def members(self) -> Mapping[int, MemberRecord]:
        """All members by ID, including this one. Every change replaces the mapping."""
        return self._member.machine.members

    @property
    def peers(self) -> list[int]:
        """The sorted IDs of the other members."""
        return self._member.cluster.remote_members

    @property
    def connected_peers(self) -> list[int]:
        """The IDs of the other members that are connected."""
        return self._member.cluster.connected_members

    def serve_peers(self, method: str, handler: Callable[[Any], Awaitable[Any]]) -> None:
        """Responds to `call_peer`. Requests and responses are plain data, as msgpack encodes it.
        The handler must validate the request, which can come from another version."""
        self._member.cluster.register_rpc(method, handler)

    async def call_peer(self, member_id: int, method: str, request: Any, timeout_s: float) -> Any:
        """Calls a member, which may be this one. Raises TIMEOUT if it does not respond, and
        UNIMPLEMENTED if it does not serve the method."""
        return await self._member.peer_rpc.call(member_id, method, request, timeout_s)

    def try_call_peer(
        self, member_id: int, method: str, request: Any, timeout_s: float
    ) -> Awaitable[Any]:
        """Like `call_peer`, but returns None instead of raising."""
        return self._member.peer_rpc.try_call(member_id, method, request, timeout_s)

    async def call_peers(
        self, member_ids: Sequence[int], method: str, request: Any, timeout_s: float
    ) -> dict[int, Any]:
        """Calls several members at once. Returns the result of `try_call_peer` for each."""
        calls = [self.try_call_peer(each, method, request, timeout_s) for each in member_ids]
        responses = await asyncio.gather(*calls)
        return dict(zip(member_ids, responses, strict=True))

    def position_of(self, member_id: int) -> Awaitable[RaftPosition | None]:
        """Returns a member's position in Raft, or None if it does not respond."""
        return fetch_position(self._member, member_id)

    def wait_for_peers(self, revision: int) -> Awaitable[list[int]]:
        """Waits until every member has applied a revision. Returns those that are too slow."""
        return MemberBarrier(self._member, serving=False).wait_applied(revision)

    def catch_up_peers(self) -> Awaitable[None]:
        """Like `wait_for_peers`, for all acknowledged changes, even those without a revision."""
        return MemberBarrier(self._member, serving=False).catch_up()

    # ---- background tasks ------------------------------------------------------------------

    def start_task(self, name: str, work: Work) -> asyncio.Task[None]:
        """Runs `work` until it returns or the member stops. Reports and retries each failure.
        `name` becomes the label of a metric, so it must be a constant."""
        return self._member.supervisor.start(name, work)

    def running(self, name: str, work: Work) -> AbstractAsyncContextManager[None]:
        """Like `start_task`, for the duration of an `async with` block."""
        return self._member.supervisor.running(name, work)

    def task_scope(self, name: str) -> Supervisor:
        """Returns a supervisor for a group of tasks that stop together."""
        return self._member.supervisor.scope(name)

    def cleaning_up(
        self, name: str, work: Callable[[], Awaitable[None]]
    ) -> AbstractAsyncContextManager[None]:
        """Like `running`, for work that deletes old records. It runs soon after the start and then
        every hour, on every member, so it must write only if there is something to delete."""
        return cleanup.cleaning_up(self._member, name, work)

    # ---- shared objects --------------------------------------------------------------------

    def share[T](self, value: T) -> T:
        """Makes an object available to the extension's contributions, and returns it."""
        return self._shared.add(value)

    def shared[T](self, kind: type[T]) -> T | None:
        """Returns the shared object of a class, or None if the extension that shares it is off."""
        return self._shared.get(kind)
