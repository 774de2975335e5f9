"""`Member`, the interface through which the API front ends use a running member.

`Member` itself starts and stops the member, and writes commands to the log. For everything else,
front ends call one of its parts, such as `kv` or `leases`. All methods must be called on the event
loop that ran `start`.
"""

from __future__ import annotations

import asyncio

from kvstore.base.metrics import Metrics
from kvstore.base.supervisor import Supervisor
from kvstore.base.tasks import shielded
from kvstore.store.member.callbacks import Done, awaited
from kvstore.store.member.clients.other_members import ClientsElsewhere
from kvstore.store.member.clients.user_accounts import UserAccounts
from kvstore.store.member.clients.work_account import WorkAccount
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.errors import StopKind, StopReason
from kvstore.store.member.host import Host, OsHost
from kvstore.store.member.key_values import KeyValues
from kvstore.store.member.leases.calls import LeaseCalls
from kvstore.store.member.leases.pending_renewals import PendingRenewals
from kvstore.store.member.limits import BACKLOG_TIMEOUT_FRACTION
from kvstore.store.member.maintenance.maintenance import Maintenance
from kvstore.store.member.membership.membership import Membership
from kvstore.store.member.membership.protection import PortProtection
from kvstore.store.member.membership.restored import RestoredStart
from kvstore.store.member.observers import Overlay
from kvstore.store.member.peer_rpc import PeerRpcClient
from kvstore.store.member.results import encode_header
from kvstore.store.member.runtime import launch
from kvstore.store.member.status import StatusReports
from kvstore.store.member.transport import JoinStatus, PeerNetwork
from kvstore.store.member.users import Users
from kvstore.store.member.writes.admission import WriteAdmission
from kvstore.store.statemachine import ApplyResult, Principal, StateMachine
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.estimates import DIRECT_VALUES, Estimate, estimate_put
from kvstore.store.statemachine.features import TEAMS
from kvstore.store.statemachine.leases import revocation_payload, with_final_ttl
from kvstore.store.statemachine.wire import simple_puts

__all__ = (
    "DIRECT_VALUES",
    "TEAMS",
    "CommandKind",
    "Estimate",
    "Member",
    "estimate_put",
    "revocation_payload",
    "simple_puts",
)


class Member:
    """A cluster member. It can be started only once, and `start` creates its parts:

        kv           reads, batches, watches and subscriptions
        work         the queues that give each client a fair share of the member
        accounts     the requests and watches of each user, and their quotas
        admission    measures expensive writes, and delays or rejects them
        leases       lease IDs, keep-alives and TTLs
        renewals     renewals that need a permission check, or wait on this member
        cluster      the members, changes to them, and handlers of peer RPCs
        restored     the first start after a restore
        maintenance  alarms, hashes, backups, disk space, features and background tasks
        status       reports of the member's condition
        users        users, roles and permissions

    Its `supervisor` owns the background tasks, including those of the layers above the member.

    Frequent operations take a callback (`done(value, error)`, called exactly once on the loop),
    which avoids a task and a future; infrequent ones are coroutines. If an operation has both
    forms, `x` takes the callback and `x_async` is the coroutine, which returns the value or raises
    the error: `write` and `write_async`. The registry follows the same rule.
    """

    def __init__(
        self,
        config: MemberConfig,
        metrics: Metrics | None = None,
        *,
        network: PeerNetwork,
        host: Host | None = None,
    ) -> None:
        """`network` connects the member to its peers (`peers.TcpNetwork` in a server).

        `host` provides files, threads and time, and defaults to the real host.
        """
        self.config = config
        self._network = network
        self._metrics = metrics or Metrics()
        self._host = host or OsHost(self._metrics.backend_commit_seconds.time)
        self.supervisor = Supervisor(self._metrics.task_failures)
        self.member_id = 0
        self.waits_for = ""  # what a slow startup is waiting for, for display
        self._stop_reason: asyncio.Future[StopReason] | None = None
        self._stopped = False
        self._header: tuple[int, int, bytes] = (-1, -1, b"")

    # ---- lifecycle -------------------------------------------------------------------------

    async def start(self) -> None:
        """Opens the data directory and joins the cluster.

        Raises StartupError, StorageError, or OSError if a peer URL cannot be bound. A failed or
        canceled start cleans up after itself.
        """
        assert not hasattr(self, "_runtime"), "a member can be started only once"
        self._stop_reason = asyncio.get_running_loop().create_future()
        runtime = self._runtime = await launch(
            self.config,
            self._metrics,
            self.header,
            self._host,
            self._network,
            self.supervisor,
            self._join_status,
            self._fail,
            self._report_waiting,
        )
        self.member_id = runtime.member_id
        self.users: Users = Users(
            self,
            runtime.core,
            lambda name: self.maintenance.features.demand(name),
            lambda: self.maintenance.protection.check_members(),
        )
        self.cluster: Membership = Membership(self, runtime, self.users)
        protection = PortProtection(self, self.users, runtime.register_rpc, self._fail)
        self.leases: LeaseCalls = LeaseCalls(self, runtime.core, runtime.loop, runtime.disk_monitor)
        self.renewals = PendingRenewals(self, self.leases, self.users, runtime.core.rounds)
        self.restored = RestoredStart(self, runtime.opened.directory_id, self.cluster.update)
        self.maintenance: Maintenance = Maintenance(
            self,
            runtime,
            self.supervisor.scope("maintenance"),
            self.cluster.propagation,
            self.restored,
            protection,
        )
        self.work = WorkAccount(
            runtime.core.clock, runtime.timing.request_s * BACKLOG_TIMEOUT_FRACTION
        )
        runtime.subscribe_to_ticks(self.work.tick)
        clients_elsewhere = ClientsElsewhere(self, self.work)
        self.accounts = UserAccounts(runtime.core.current_machine, runtime.core.clock)
        runtime.subscribe_to_ticks(self.accounts.tick)
        self.admission: WriteAdmission = WriteAdmission(
            self, runtime, self.maintenance.quota, self.maintenance.features, self.work
        )
        self.kv: KeyValues = KeyValues(
            self, runtime, self.users, self.maintenance.over_quota, self.work
        )
        self.status = StatusReports(self, runtime, self.kv.range)
        try:
            protection.check_start()
            await runtime.start()
            self.maintenance.start()
            self.supervisor.start("clients of other members", clients_elsewhere.run)
        except BaseException:
            self._stopped = True
            await self.maintenance.stop()
            await runtime.stop(clean=True)
            await self.supervisor.stop()
            raise

    async def stop(self) -> None:
        """Transfers leadership, fails pending requests and closes the files. Idempotent."""
        if not hasattr(self, "_runtime") or self._stopped:
            return
        self._stopped = True
        reason = StopReason(StopKind.REQUESTED, "shutdown requested")
        stop_reason = self._stop_reason
        assert stop_reason is not None
        clean = not stop_reason.done() or not stop_reason.result().fatal
        self.renewals.close()
        self.work.close()
        await self.admission.close()
        await self.maintenance.stop()
        await self._runtime.stop(clean=clean)
        await self.supervisor.stop()
        if not stop_reason.done():
            stop_reason.set_result(reason)

    async def wait_stopped(self) -> StopReason:
        """Waits until the member has stopped or must stop. The caller must then call `stop`."""
        assert self._stop_reason is not None, "the member was not started"
        return await shielded(self._stop_reason)

    @property
    def stopped(self) -> bool:
        """Whether the member has stopped or must stop."""
        return self._stopped or (self._stop_reason is not None and self._stop_reason.done())

    def _fail(self, reason: StopReason) -> None:
        assert self._stop_reason is not None
        if not self._stop_reason.done():
            self._stop_reason.set_result(reason)

    def _report_waiting(self, description: str) -> None:
        self.waits_for = description

    async def _join_status(self, requester_id: int) -> JoinStatus:
        return await self.maintenance.join_checker.join_status(requester_id)

    def attach_overlay(self, overlay: Overlay) -> None:
        """Subscribes an overlay to this member's events, such as leadership changes and renewals.

        The overlay is the service registry. It is a layer above the store, which cannot import it.
        """
        core = self._runtime.core
        core.observers.attach(overlay)
        if core.is_leader:
            overlay.leadership_changed(True)

    # ---- state -----------------------------------------------------------------------------

    @property
    def machine(self) -> StateMachine:
        """The state machine as of the last commit."""
        return self._runtime.core.applier.machine

    @property
    def revision(self) -> int:
        return self._runtime.core.applier.machine.revision

    @property
    def term(self) -> int:
        return self._runtime.core.term

    @property
    def leader_id(self) -> int:
        """The leader's ID, or 0 if it is unknown."""
        return self._runtime.core.leader_id

    @property
    def is_leader(self) -> bool:
        """Whether this member believes that it is the leader."""
        return self._runtime.core.is_leader

    @property
    def peer_rpc(self) -> PeerRpcClient:
        """The client for RPCs to other members."""
        return self._runtime.peer_rpc

    def clock(self) -> float:
        """Returns the event loop's monotonic time in seconds."""
        return self._runtime.core.clock()

    def wall_ms(self) -> int:
        """Returns Unix time in milliseconds. For display only, never for deadlines."""
        return int(self._host.wall_s() * 1000)

    def header(self, revision: int) -> bytes:
        """Returns the encoded `header` field of a response. A revision of 0 is omitted."""
        term = self._runtime.core.term
        cached = self._header
        if cached[0] == revision and cached[1] == term:
            return cached[2]
        encoded = encode_header(self._runtime.cluster_id, self.member_id, revision, term)
        self._header = (revision, term, encoded)
        return encoded

    # ---- the log ---------------------------------------------------------------------------

    def write(
        self,
        kind: int,
        payload: bytes,
        done: Done[ApplyResult],
        principal: Principal | None = None,
        term: int = 0,
        estimate: Estimate | None = None,
        peer: str = "",
    ) -> None:
        """Replicates a command, and passes its result or error to `done`.

        `principal` identifies the client. None means an anonymous client, which has almost no
        permissions once authentication is enabled. `peer` is the address of the client's
        connection. It tells anonymous clients apart, so that each gets a fair share of the member.

        If `term` is nonzero, the command either becomes an entry of that term or fails with
        PROPOSAL_DROPPED. A caller that has already decoded the command can pass an `estimate` of
        its cost, which saves `admission` from decoding it again.
        """
        runtime = self._runtime
        if runtime.disk_monitor.write_error is not None:
            done(None, runtime.disk_monitor.write_error)
            return
        if kind == CommandKind.COMPACT:
            payload = self.maintenance.hashes.compaction(payload)
        elif kind == CommandKind.LEASE_GRANT:
            payload = with_final_ttl(payload, self.machine.config.min_lease_ttl_s)
        self.admission.write(kind, payload, done, principal, term, estimate, peer)

    async def write_async(
        self, kind: int, payload: bytes, principal: Principal | None = None, peer: str = ""
    ) -> ApplyResult:
        """Like `write`, but returns the result or raises the error."""
        return await awaited(lambda done: self.write(kind, payload, done, principal, peer=peer))

    async def linearize(self) -> None:
        """Waits until the local state includes everything that was committed before this call."""
        disk = self._runtime.disk_monitor
        if disk.fenced and (error := disk.problem) is not None:
            raise error
        await self._runtime.loop.linearize()
