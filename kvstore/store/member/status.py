"""`Member.status`: reports of a member's endpoint status, Raft state and key count."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.pb.names import alarm_name
from kvstore.store.member.callbacks import Done
from kvstore.store.member.maintenance.maintenance import CLUSTER_VERSION
from kvstore.store.member.results import MemberStatus, RaftPosition, ReadResult
from kvstore.store.member.roles import ReadingMember
from kvstore.store.member.runtime import MemberRuntime
from kvstore.store.statemachine import StateMachine
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES
from raft.types import Role

_ROLES: Final = {
    Role.FOLLOWER: "StateFollower",
    Role.PRE_CANDIDATE: "StatePreCandidate",
    Role.CANDIDATE: "StateCandidate",
    Role.LEADER: "StateLeader",
}
"""etcd's names for the Raft roles."""


class StatusReports:
    """The condition of a running member, for operators, metrics and peers."""

    def __init__(
        self,
        member: ReadingMember,
        runtime: MemberRuntime,
        read_range: Callable[[rpc_pb2.RangeRequest, Done[ReadResult]], None],
    ) -> None:
        self._member, self._runtime = member, runtime
        self.metrics, self.apply_durations = runtime.metrics, runtime.core.applier.durations
        self.repairs = runtime.opened.files.repairs
        self.keys = KeyCount(lambda: member.machine, read_range)

    @property
    def repairing(self) -> bool:
        """Whether this member has lost part of its log, and has not recovered it from its peers."""
        return self._runtime.repairing

    @property
    def pending_proposals(self) -> int:
        """The number of local proposals that have not been applied yet."""
        return len(self._runtime.core.proposals)

    @property
    def is_closing_files(self) -> bool:
        """Whether the member is stopping, and waits for its last writes and syncs."""
        return self._runtime.is_closing_files

    def alarms(self) -> list[tuple[int, int]]:
        """Returns the active alarms as (member ID, type)."""
        return sorted(self._member.machine.alarms)

    def record_stages(self) -> None:
        """Starts measuring the stages of traced requests (see `stages`)."""
        self._runtime.core.record_stages(self._runtime.loop.is_turning)

    def position(self) -> RaftPosition:
        """Returns this member's position in Raft."""
        core, disk = self._runtime.core, self._runtime.disk_monitor
        return RaftPosition(
            core.leader_id,
            core.raft.term,
            core.raft.last_index,
            core.raft.commit_index,
            core.raft.ticks_since_leader * self._member.config.heartbeat_ms,
            int(disk.problem is not None),
        )

    def endpoint(self) -> MemberStatus:
        """Returns the status that `etcdctl endpoint status` shows, including any errors."""
        member, runtime = self._member, self._runtime
        core = runtime.core
        member.machine.settle()  # The sizes omit held writes.
        sizes = runtime.opened.files.store_sizes()
        problems = [] if core.leader_id else [errors.NO_LEADER.message]
        if (disk_error := runtime.disk_monitor.problem) is not None:
            problems = [disk_error.message]
        for member_id, alarm in sorted(member.machine.alarms):
            problems.append(f"memberID:{member_id} alarm:{alarm_name(alarm)} ")
        return MemberStatus(
            version=CLUSTER_VERSION,
            db_size=sizes.total_bytes,
            db_in_use=sizes.in_use_bytes,
            leader=core.leader_id,
            raft_index=core.raft.commit_index,
            raft_term=core.term,
            applied_index=core.applier.applied_index,
            errors=problems,
            is_learner=member.cluster.is_learner,
            storage_version=CLUSTER_VERSION,
            quota=member.config.quota_bytes or DEFAULT_QUOTA_BYTES,
        )

    def raft(self) -> dict[str, Any]:
        """Returns the Raft status with etcd's field names."""
        core = self._runtime.core
        raft = core.raft
        return {
            "id": f"{core.member_id:x}",
            "term": raft.term,
            "vote": f"{raft.vote:x}",
            "commit": raft.commit_index,
            "lead": f"{raft.leader_id:x}",
            "raftState": _ROLES[raft.role],
            "applied": core.applier.applied_index,
            "progress": {
                f"{peer:x}": {
                    "match": each.match,
                    "next": each.next,
                    "state": f"State{each.state.capitalize()}",
                }
                for peer, each in raft.progress().items()
            },
            "leadtransferee": f"{raft.transferee:x}",
        }


class KeyCount:
    """Counts the keys in the store on first use, and then tracks the count incrementally."""

    def __init__(
        self,
        machine: Callable[[], StateMachine],
        read_range: Callable[[rpc_pb2.RangeRequest, Done[ReadResult]], None],
    ) -> None:
        self._machine = machine
        self._range = read_range
        self._counted: object = None
        """The state machine to which `_base` applies."""
        self._base: int | None = None
        """The number of keys before any change that this state machine has applied."""

    def read(self) -> int | None:
        """Returns the number of keys, or None while they are being counted."""
        machine = self._machine()
        if machine is not self._counted:
            self._counted, self._base = machine, None
            self._count(machine)
        return None if self._base is None else self._base + machine.keys_change

    def _count(self, machine: StateMachine) -> None:
        # Writes continue during the count. The result's revision shows which of them it includes.
        seen = machine.marks = [(machine.revision, machine.keys_change)]

        def done(result: ReadResult | None, error: EtcdError | None) -> None:
            machine.marks = None
            if self._counted is not machine:
                return
            if result is None:
                self._counted = None
                return
            count = rpc_pb2.RangeResponse.FromString(result.body).count
            change = [change for revision, change in seen if revision <= result.revision][-1]
            self._base = count - change

        request = rpc_pb2.RangeRequest(
            key=b"\0", range_end=b"\0", count_only=True, serializable=True
        )
        self._range(request, done)
