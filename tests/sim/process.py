"""A member's host and the successive processes that run on it.

The host has a virtual disk and two clocks. A process is a Node and its API on a `SimLoop`. A kill
closes its disk session and loop immediately, so it has no further effects. An exit that no fault
explains is a bug.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.metrics import Metrics
from kvstore.extensions.zookeeper.server import ZooKeeperServer
from kvstore.frontends.grpc.call import MethodTable
from kvstore.registry.registry import Registry
from kvstore.server.shutdown import until
from kvstore.store.member.applier import Applier
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.core import MemberCore
from kvstore.store.member.data.disk_monitor import DiskMonitor
from kvstore.store.member.data.recovery import RaftStartState
from kvstore.store.member.errors import (
    ClusterUnreachableError,
    ConfigurationError,
    DataDirUnusableError,
    NotAMemberError,
    StartupError,
    StopKind,
)
from kvstore.store.member.member import Member
from kvstore.store.member.runtime import MemberRuntime
from kvstore.store.statemachine import ApplyBatch, StateMachine
from kvstore.store.storage.errors import DiskError, StorageError
from kvstore.store.storage.wal.log import Wal
from kvstore.store.watch.hub import WatchHub
from raft.node import RaftNode
from tests.sim.checks.observer import ViolationError
from tests.sim.clock import Clock
from tests.sim.host import SimHost, SimWorker
from tests.sim.loop import SimLoop
from tests.sim.prng import Prng
from tests.sim.storage.disk import CrashPolicy, DiskSession, Hang, ProcessDied, VirtualDisk
from tests.sim.tracking.internals import durable_log, fingerprint
from tests.sim.world import SECOND, World
from tests.support.in_process.apis import build_api
from tests.support.internals import runtime_of

if TYPE_CHECKING:
    from raft.types import HardState
    from tests.sim.networking.network import SimNetwork

__all__ = ("ZOOKEEPER_PREFIX", "Process")

ZOOKEEPER_PREFIX: Final = b"/zookeeper/"
_NEVER: Final = sys.maxsize
_STOPPED_NS: Final = 60 * SECOND
"""The deadline for a graceful stop, regardless of the state of the disk and peers."""
_FATAL_DISK_FAULTS: Final = (
    *("flipped", "zeroed", "stale", "misdirected", "EIO", "out of space", "cut short"),
    *("hung", "lost with all", "left on the machine", "damaged"),
)
"""Substrings of the names of disk faults that justify a member's exit."""


class Process:
    """A member's host and its current process, if any."""

    def __init__(
        self, world: World, network: SimNetwork, config: MemberConfig, clock: Clock
    ) -> None:
        self.world = world
        self.name = config.name
        self.config = config
        self.clock = clock
        self.rng = world.prng.fork(f"process {self.name}")
        self.disk = VirtualDisk(world.prng.fork(f"disk {self.name}"))
        self.incarnation = 0
        self.alive = False
        self.paused = False
        self.serving = False
        """Whether the process serves clients."""
        self.member_id = 0
        self.member: Member | None = None
        self.registry: Registry | None = None
        self.zookeeper: ZooKeeperServer | None = None
        self.table: MethodTable | None = None
        self.loop: SimLoop
        self.ended_with = ""
        """The reason for the last process's own exit, or an empty string."""
        self.needs_replacement = False
        """Whether the data is unusable, so that the member must be replaced."""
        self.initialized = False
        """Whether a process has created or recovered the data, so that it can be restarted
        unchanged."""
        self.emptied = False
        """Whether the disk was lost and replaced with an empty one."""
        self.at_connection_limit = False
        """Whether the client connection limit has been reached."""
        self.unreachable = False
        """Whether peers cannot connect either."""
        self.removed = False
        """Whether the process has learned that its member was removed."""
        self.connections: dict[int, Callable[[], None]] = {}
        """Callbacks that notify the connected clients when the process dies."""
        self.iteration_ns = world.params.iteration_ns
        self.hung_until_ns = -_STOPPED_NS
        """The time at which the disk last recovered from a hang."""
        self.drag_ns = 0
        """Extra time for the current loop iteration."""
        self.crash_point = ("", 0)
        """The fault point at which the process crashes, and the number of hits remaining."""
        self._tickets = 0
        self._crash_at_start: tuple[int, bool, CrashPolicy | None] | None = None
        self._network = network
        self._metrics = Metrics()
        self._session: DiskSession | None = None
        self._recovered: RaftStartState | None = None
        self._last_fingerprint: tuple[Any, ...] = ()
        self._armed_ns = _NEVER
        self._busy_until_ns = 0
        self._held: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self._dead_loops: list[SimLoop] = []
        world.processes[self.name] = self

    # ---- accessors for observers

    @property
    def runtime(self) -> MemberRuntime | None:
        """The components of the started node, or None if it is not running."""
        try:
            return None if self.member is None else runtime_of(self.member)
        except AttributeError:
            return None

    def _parts(self) -> MemberRuntime:
        runtime = self.runtime
        assert runtime is not None, f"{self.name} is not running"
        return runtime

    @property
    def core(self) -> MemberCore:
        return self._parts().core

    @property
    def raft(self) -> RaftNode:
        return self._parts().core.raft

    @property
    def machine(self) -> StateMachine:
        return self._parts().core.machine

    @property
    def hub(self) -> WatchHub:
        return self._parts().core.hub

    @property
    def wal(self) -> Wal:
        return self._parts().opened.wal

    @property
    def start(self) -> RaftStartState:
        """The state that the current process recovered, including all log entries."""
        if self._recovered is None:
            scan, entries = durable_log(self)
            start = self._parts().opened.start
            self._recovered = replace(start, base=scan.base, entries=entries)
        return self._recovered

    @property
    def recovered_hard_state(self) -> HardState:
        """Unlike `start`, this is available even if an old log segment is corrupt."""
        return self._parts().opened.start.hard_state

    @property
    def repair_term(self) -> int:
        """Nonzero if the current process started with a log that its peers must repair."""
        return self._parts().opened.start.repair_term

    @property
    def session(self) -> DiskSession:
        """The current process's disk session."""
        assert self._session is not None, f"{self.name} never ran"
        return self._session

    @property
    def accepts(self) -> bool:
        """Whether a client can connect."""
        return self.serving and not self.at_connection_limit

    @property
    def is_healthy(self) -> bool:
        """Whether this host can continue as the same member."""
        return self.initialized and not (self.needs_replacement or self.emptied or self.disk.hung)

    @property
    def outdated(self) -> bool:
        """Whether its data belongs to an earlier cluster."""
        return self.world.is_outdated(self)

    def true_now(self) -> int:
        """Returns the true time in nanoseconds."""
        return self.world.now_ns

    # ---- lifecycle

    def launch(self) -> None:
        """Launches a process, which starts asynchronously and may fail."""
        assert not self.alive, f"{self.name} is already running"
        self.incarnation += 1
        self.clock.thaw_if_frozen()  # The previous process may have been killed during a suspend.
        self.alive = True
        self.paused = False
        self.ended_with = ""
        self._session = session = self.disk.session()
        self.loop = SimLoop(self.clock.now, self._on_scheduled, self._failed)
        self._armed_ns = _NEVER
        self._busy_until_ns = self.world.now_ns
        if self._crash_at_start is not None:
            (operations, after, policy), self._crash_at_start = self._crash_at_start, None
            self.crash_at(operations, after=after, policy=policy)
        host = SimHost(self, session)
        network = self._network.of(self)
        self.member = Member(self.config, self._metrics, network=network, host=host)
        self.world.log(f"{self.name} launched #{self.incarnation}")
        self.loop.call_soon(self._begin, self.member)

    def _begin(self, node: Member) -> None:
        async def live() -> None:
            try:
                await self._live(node)
            except Exception as error:
                # asyncio would report it only once the loop has released the task.
                self._failed("starting or serving", error)

        self.loop.create_task(live())

    async def _live(self, node: Member) -> None:
        """Mirrors the daemon: starts the node, serves until it must stop, then shuts it down."""
        try:
            await node.start()
        except (StartupError, StorageError) as error:
            self._start_failed(error)
            return
        # Simulated streams are in memory, and the scratch directory would be a real one.
        runtime_of(node).opened.files.spool = lambda _stream: None  # type: ignore[method-assign,assignment]
        self.registry = Registry(node)
        self.registry.start()
        api = build_api(node, self.registry.service)
        if self.world.params.zookeeper_clients:
            self.zookeeper = ZooKeeperServer(api.context, ZOOKEEPER_PREFIX)
            self.zookeeper.start()
        await until(api.authenticator.start(), node.wait_stopped())
        if not node.stopped:
            self.table = api.table
            self.serving = True
            self.world.log(f"{self.name} serves")
        reason = await node.wait_stopped()
        self.serving = False
        if reason.kind is not StopKind.REQUESTED:
            await self._stop(node)
        if not self.alive:
            return
        self._ended_by_itself(reason.kind, reason.message)

    def slow_down_defragmentation(self, copy_ns: int, total_ns: int) -> None:
        """Delays the copy of the store, and then the swap, during which the member is paused."""
        runtime, world = self._parts(), self.world
        copies, quiesce, ends_ns = runtime.copies, runtime.swaps.quiesce, world.now_ns + total_ns
        assert isinstance(copies, SimWorker)
        copies.stalled_until_ns = world.now_ns + copy_ns

        async def stall() -> None:
            copies.stalled_until_ns = max(copies.stalled_until_ns, ends_ns)
            await quiesce()

        runtime.swaps.quiesce = stall  # type: ignore[method-assign]

    def wire_up(self) -> None:
        """Attaches the observers after recovery and before the first loop iteration."""
        runtime = self._parts()
        self._recovered = None
        self.member_id = runtime.member_id
        self.initialized = True
        if self.emptied:
            self.emptied = False
            self.world.fire("empty disk taken back")
        core, world = runtime.core, self.world
        applier = core.applier
        finish, installed = applier._complete, core.installed

        def finished(batch: Any) -> None:
            entries = applier._entries
            world.note_changes(self, batch.changes)
            world.notify("completing", self, bool(batch.changes or batch.overflowed))
            finish(batch)
            world.note_members(self, core.machine)
            world.log(f"{self.name} applied {entries[-1].index} revision {core.machine.revision}")
            world.notify("applied", self, entries, batch.results)

        def replaced(persist: Any, machine: StateMachine) -> Any:
            batch = installed(persist, machine)
            meta = persist.snapshot
            world.note_state(self, machine)
            world.log(f"{self.name} installed {meta.index} term {meta.term}")
            world.fire("snapshot installed")
            world.notify("installed", self, meta.index, meta.term)
            return batch

        self._note_space(runtime.disk_monitor)
        self._time_slices(applier)
        self._note_completions(core)
        applier._complete = finished  # type: ignore[method-assign]
        core.installed = replaced  # type: ignore[method-assign]
        start = runtime.opened.start
        world.log(
            f"{self.name} recovered member {self.member_id:x} last {start.base[0]} "
            f"term {start.hard_state.term} "
            f"applied {core.applier.applied_index}"
        )
        if start.repair_term:
            world.fire("repair from peers")
        world.note_state(self, core.machine)
        world.notify("started", self)

    def _note_completions(self, core: Any) -> None:
        """Reports each notification of the observers, and each result that a proposer gets."""
        world, wait = self.world, core.proposals.wait

        def wait_and_report(request_id: int, done: Any, *more: Any) -> Any:
            def respond(result: Any, error: Any) -> None:
                if result is not None:
                    world.notify("responded", self, result)
                done(result, error)

            return wait(request_id, respond, *more)

        core.proposals.wait = wait_and_report
        core.observers.subscribe(lambda _changes: world.notify("observed", self))

    def _time_slices(self, applier: Applier) -> None:
        """Lets apply slices run out of time at random, because the clock stands still during an
        iteration, and counts the batches that end early."""
        world, is_late, shorten = self.world, applier._is_late, applier._shorten
        rng = world.prng.fork(f"slices {self.name} {self.incarnation}")

        def check_time() -> bool:
            if not is_late() and rng.chance(world.params.late_slice_percent, 100):
                applier._slice_ends_at = -math.inf
                world.fire("apply slice late")
            return is_late()

        def shortened(batch: ApplyBatch) -> None:
            before = len(applier._entries)
            shorten(batch)
            if len(applier._entries) < before:
                # Only a held batch ends for lack of time, and before its first slice is counted.
                world.fire("batch ended full" if applier._slices else "batch ended late")

        applier._is_late = check_time  # type: ignore[method-assign]
        applier._shorten = shortened  # type: ignore[method-assign]

    def _note_space(self, space: DiskMonitor) -> None:
        """Traces the member's reactions to low disk space."""
        weigh = space.reevaluate

        def weighed() -> Sequence[int]:
            was_fenced, lacking = space.fenced, space.low_on_space
            cancel_crashes = weigh()
            for description, is_new in (
                ("fenced", space.fenced > was_fenced),
                ("unfenced", space.fenced < was_fenced),
                ("writes refused for want of space", space.low_on_space > lacking),
            ):
                if is_new:
                    self.world.log(f"{self.name} {description}")
                    self.world.fire(description)
            return cancel_crashes

        space.reevaluate = weighed  # type: ignore[method-assign]

    def stop(self) -> None:
        """Requests a graceful stop, which completes asynchronously."""
        if self.serving and self.member is not None:
            self.world.log(f"{self.name} asked to stop")
            self.serving = False
            node = self.member
            self.loop.call_soon(lambda: self.loop.create_task(self._stop(node)))
            self.later(_STOPPED_NS, self._check_stopped)

    async def _stop(self, node: Member) -> None:
        """Stops the node. The process exits even if that fails."""
        try:
            zookeeper, self.zookeeper = self.zookeeper, None
            if zookeeper is not None:
                await zookeeper.stop()
            registry, self.registry = self.registry, None
            if registry is not None:
                await registry.stop()
            await node.stop()
        except StorageError as error:
            self._ended_by_itself(StopKind.DISK, str(error))
        except Exception as error:
            self._failed("stopping", error)

    def _check_stopped(self) -> None:
        """Reports a violation if a graceful stop is overdue and no hung disk explains it."""
        if self.disk.hung or self.hung_until_ns + _STOPPED_NS > self.world.now_ns:
            self.later(_STOPPED_NS, self._check_stopped)
            return
        self.world.violate(ViolationError("K5", f"{self.name} did not stop within a minute"))

    def kill(self) -> None:
        """Simulates SIGKILL, which preserves the page cache."""
        if self.alive:
            self.disk.kill()
            self._die("killed")

    def power_loss(self, policy: CrashPolicy) -> None:
        """Cuts the host's power. `policy` determines which unsynced data survives."""
        was_alive = self.alive
        self._end_process()
        self.disk.power_loss(policy)
        self.clock.reboot()
        self.world.log(f"{self.name} power loss: {policy.value}")
        if was_alive:
            self._notify_stopped(f"power loss: {policy.value}", notice=False)

    def crash_at(self, operations: int, *, after: bool, policy: CrashPolicy | None) -> None:
        """Crashes before or after the disk operation that follows `operations` others. With a
        `policy`, the crash is a power loss."""
        left = operations

        def hook(kind: str, path: Any) -> None:
            nonlocal left
            left -= 1
            if left >= 0 or not self.alive:
                return
            self.disk.on_operation = self.disk.after_operation = None
            self.world.log(f"{self.name} crashes {'after' if after else 'before'} {kind} {path}")
            self.world.fire(f"crash at {kind}")
            if policy is None:
                self.kill()
            else:
                self.power_loss(policy)
            raise ProcessDied

        if after:
            self.disk.after_operation = hook
        else:
            self.disk.on_operation = hook

    def crash_at_start(self, operations: int, *, after: bool, policy: CrashPolicy | None) -> None:
        """Like `crash_at`, but for the next process, counting from its first disk operation."""
        self._crash_at_start = (operations, after, policy)

    def cancel_crashes(self) -> None:
        """Cancels all scheduled crashes."""
        self.crash_point = ("", 0)
        self.disk.on_operation = self.disk.after_operation = None
        self._crash_at_start = None

    def lose_disk(self) -> None:
        """Replaces the disk with an empty one, without changing the member's flags."""
        assert not self.alive, f"{self.name} runs"
        caches = self.disk.caches
        self.disk = VirtualDisk(self.world.prng.fork(f"disk {self.name} {self.incarnation}"))
        self.disk.caches = caches
        self.disk.fired["lost with all that was on it"] += 1
        self.emptied = True

    def hang_disk(self, how: Hang) -> None:
        """Makes the disk hang."""
        self.disk.hang(how)
        self.world.log(f"{self.name} its disk hangs: {how.value}")

    def free_disk(self) -> None:
        """Ends a disk hang."""
        self.hung_until_ns = self.world.now_ns
        self.world.log(f"{self.name} its disk goes on")
        self.disk.unhang()

    def _die(self, reason: str) -> None:
        self._end_process()
        self.world.log(f"{self.name} {reason}")
        self._notify_stopped(reason, notice=True)

    def _end_process(self) -> None:
        """Terminates the current process, which then has no further effects."""
        if not self.alive:
            return
        self.alive = self.paused = self.serving = False
        self.crash_point = ("", 0)
        self.disk.on_operation = self.disk.after_operation = None
        assert self._session is not None
        self._session.end()
        self.loop.die()
        self._dead_loops.append(self.loop)
        self._held.clear()

    def admit(self, cut_off: Callable[[], None]) -> int:
        """Registers a client connection. `cut_off` is called if the process dies first."""
        self._tickets += 1
        self.connections[self._tickets] = cut_off
        return self._tickets

    def _notify_stopped(self, reason: str, *, notice: bool) -> None:
        self._network.died(self, notice=notice)
        connections, self.connections = self.connections, {}
        for cut_off in connections.values():
            cut_off()
        self.world.notify("stopped", self, reason)
        self.member = None
        self.registry = self.zookeeper = None
        self.table = None

    def _start_failed(self, error: Exception) -> None:
        """Handles a failed start, and reports a violation unless a fault explains it."""
        self.ended_with = f"{type(error).__name__}: {error}"
        if isinstance(error, StorageError | DataDirUnusableError):
            # A failed operation may succeed on the next start, but corruption is permanent.
            self.needs_replacement = not isinstance(error, DiskError)
            if not (self.has_fatal_fault() or self.disk.open_errno):
                self._unexplained(self.ended_with)
            self.world.fire("start refused")
        elif not self.initialized or isinstance(error, ClusterUnreachableError):
            pass  # It reached no peer that knows of it yet. The start will be retried.
        elif self.emptied and isinstance(error, NotAMemberError | ConfigurationError):
            self.needs_replacement = True
            self.world.fire("empty disk refused")
        elif isinstance(error, NotAMemberError):
            self.removed = True
        else:
            self._unexplained(self.ended_with)
        self._die(f"did not start: {self.ended_with}")

    def _ended_by_itself(self, kind: StopKind, message: str) -> None:
        self.ended_with = f"{kind.value}: {message}"
        if kind is StopKind.REMOVED:
            self.removed = True
        elif kind is StopKind.BUG or (
            kind is not StopKind.REQUESTED and not self.has_fatal_fault()
        ):
            self._unexplained(self.ended_with)
        elif kind is not StopKind.REQUESTED:
            self.world.fire("stopped by itself")
        self._die(f"ended, {self.ended_with}")

    def has_fatal_fault(self) -> bool:
        """Returns whether a disk fault or a replaced cluster justifies the member's exit."""
        if self.world.is_outdated(self):
            return True
        return any(word in kind for kind in self.disk.fired for word in _FATAL_DISK_FAULTS)

    def _unexplained(self, description: str) -> None:
        self.world.violate(
            ViolationError(
                "K1", f"{self.name} exited without a fault that explains it: {description}"
            )
        )

    def _failed(self, description: str, error: BaseException | None) -> None:
        """Reports an unhandled exception on the loop."""
        if isinstance(error, ProcessDied) or not self.alive:
            return
        self.world.violate(ViolationError("K2", f"{self.name}: {description}: {error!r}"))

    def dispose(self) -> None:
        """Disposes of the loops of all processes at the end of a seed."""
        if self.alive:
            self._end_process()
        for loop in self._dead_loops:
            loop.dispose()
        self._dead_loops.clear()

    # ---- scheduling

    def later(self, delay_ns: int, event: Callable[..., None], *args: Any) -> None:
        """Schedules an event for this incarnation. It is dropped on death and deferred during a
        pause."""
        self.world.after(delay_ns, self._do, self.incarnation, event, args)

    def _do(self, incarnation: int, event: Callable[..., None], args: tuple[Any, ...]) -> None:
        if incarnation != self.incarnation or not self.alive:
            return
        if self.paused:
            self._held.append((event, args))
        else:
            event(*args)

    def _on_scheduled(self) -> None:
        if not self.paused:
            self._arm()

    def _arm(self) -> None:
        """Schedules the loop's next iteration."""
        loop = self.loop
        if loop.busy:
            due_ns = self.world.now_ns
        else:
            when = loop.next_due()
            if when is None:
                return
            due_ns = self.clock.true_ns(when)
        due_ns = max(due_ns, self._busy_until_ns, self.world.now_ns)
        if due_ns < self._armed_ns:
            self._armed_ns = due_ns
            self.world.at(due_ns, self._run_iteration, self.incarnation)

    def _run_iteration(self, incarnation: int) -> None:
        world = self.world
        if incarnation != self.incarnation or world.now_ns != self._armed_ns:
            return  # Superseded by a restart or an earlier iteration.
        self._armed_ns = _NEVER
        if self.paused or not self.alive:
            return
        self.drag_ns = 0
        world.acting = self
        did = self.loop.run_once()
        world.acting = None
        if not self.alive:
            return
        if did:
            self._busy_until_ns = world.now_ns + self.iteration_ns + self.drag_ns
            runtime = self.runtime
            if runtime is not None:
                world.notify("stepped", self)
                current = fingerprint(runtime.core)
                if current != self._last_fingerprint:
                    self._last_fingerprint = current
                    world.notify("changed", self)
        self._arm()

    # ---- pauses and clocks -----------------------------------------------------------------

    def pause(self, *, suspend: bool) -> None:
        """Simulates SIGSTOP or, with `suspend`, a host suspend that also stops the monotonic
        clock."""
        if self.alive and not self.paused:
            self.paused = True
            self._armed_ns = _NEVER
            if suspend:
                self.clock.freeze()
            self.world.log(f"{self.name} {'suspended' if suspend else 'paused'}")

    def resume(self) -> None:
        """Resumes the process and delivers all deferred events."""
        self.clock.thaw_if_frozen()
        if self.alive and self.paused:
            self.paused = False
            self.world.log(f"{self.name} goes on")
            held, self._held = self._held, []
            for event, args in held:
                event(*args)
                if not self.alive:
                    return
            self._arm()

    def set_clock_rate(self, percent: int) -> None:
        """Changes the rate of the monotonic clock."""
        self.clock.set_rate(percent)
        self._armed_ns = _NEVER
        if self.alive:
            self._on_scheduled()

    def disk_ns(self, spent_ns: int, rng: Prng) -> int:
        """Returns a random duration for disk work: 0.5 to 2 times its cost, and rarely much
        more."""
        factor = rng.between(50, 200)
        if rng.chance(self.world.params.slow_disk_per_mille, 1000):
            factor *= rng.between(10, 100)
        return min(spent_ns * factor // 100, SECOND) + (self.disk.extra_ns if spent_ns else 0)
