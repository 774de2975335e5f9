"""A single member driven synchronously, without an event loop.

All work runs on one thread in a fixed order, so a crash at the n-th disk operation always finds the
same state. It uses the product's startup, recovery, WAL, core and state machine. The asyncio layer,
peers and clients are covered by the cluster simulation.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, Final, cast

from kvstore.errors import EtcdError
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.core import MemberCore
from kvstore.store.member.data.bootstrap import open_member
from kvstore.store.member.host import Host, Lock
from kvstore.store.member.limits import SNAPSHOT_FILES_RETAINED
from kvstore.store.member.timing import Timing
from kvstore.store.member.transport import PeerNetwork
from kvstore.store.member.worker import Report
from kvstore.store.member.writes.proposals import RequestIds
from kvstore.store.statemachine import StateMachine, StateView
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.storage.layout import Layout
from kvstore.store.storage.store import Store, TableSpec
from kvstore.store.storage.wal.log import WalBatch
from kvstore.store.watch.hub import WatchHub
from raft.config import Config
from raft.node import RaftNode
from raft.types import Entry, HardState
from tests.sim.storage.disk import DiskSession, VirtualDisk
from tests.sim.storage.store import SimStoreEngine

__all__ = ("SoloHost", "SoloMember", "solo_config")


_ELECTION_TICKS: Final = 10
_SWEEP_REVISIONS: Final = 4
"""A small slice size that splits a sweep into many transactions, so that crashes fall between
them."""
_ITERATIONS_MAX: Final = 10_000
_REQUEST_BYTES: Final = 1 << 20


def solo_config(data_dir: Path, *, segment_bytes: int = 4096) -> MemberConfig:
    """Returns the configuration of a single-member cluster with small WAL segments."""
    url = ("http://solo:2380",)
    return MemberConfig(
        name="solo",
        data_dir=data_dir,
        listen_peer_urls=url,
        advertise_peer_urls=url,
        advertise_client_urls=("http://solo:2379",),
        initial_cluster={"solo": url},
        snapshot_catchup_entries=20,
        wal_segment_bytes=segment_bytes,
    )


class _Inline:
    """A worker that runs jobs synchronously."""

    def submit(self, job: Callable[[], Any], report: Report) -> None:
        raise AssertionError("background jobs are not supported")

    async def run[T](self, job: Callable[[], T]) -> T:
        return job()

    async def close(self) -> None:
        """Does nothing, because there is no thread."""


class _NoopLock:
    def release(self) -> None:
        """Does nothing, because the directory is not shared."""


class SoloHost:
    """Implements `kvstore.store.member.host.Host` for one process on a virtual disk."""

    def __init__(self, disk: VirtualDisk) -> None:
        self._disk = disk
        self._session = disk.session()

    def disk(self, *, sync: bool) -> DiskSession:
        assert sync, "a simulated member always syncs"
        return self._session

    def lock(self, layout: Layout) -> Lock:
        return _NoopLock()

    def cache_id(self, path: Path) -> str:
        return self._disk.cache_id(path)

    def open_store(self, path: Path, tables: Sequence[TableSpec], *, quota_bytes: int) -> Store:
        return SimStoreEngine(self._session).open(path, tables, quota_bytes)

    def verify_for_start(self, path: Path, meanwhile: Callable[[], None]) -> bool:
        self.verify_content(path, None)
        return True

    def repack(self, path: Path, target: Path, stop: Callable[[], bool]) -> None:
        raise AssertionError("simulated stores have no partly filled pages")

    def verify_content(self, path: Path, stop: Callable[[], bool] | None) -> None:
        SimStoreEngine(self._session).verify(path)

    def worker(self, name: str) -> _Inline:
        return _Inline()

    def wall_s(self) -> float:
        return float(self._disk.operations)

    def below(self, bound: int) -> int:
        return bound // 2


def _finished[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends and returns its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast("T", stop.value)
    raise AssertionError("the coroutine suspended unexpectedly")


class _NoPeers:
    """The network and the peer port of a member that no peer ever dials."""

    async def wait(self, _config: MemberConfig, _respond: object) -> _NoPeers:
        return self

    async def wait_for_peer(self, _cluster_id: int, _member_id: int) -> None:
        return None

    async def stop(self) -> None:
        pass


class SoloMember:
    """One process incarnation. Its methods raise the product's errors and ProcessDied."""

    def __init__(self, host: Host, config: MemberConfig, note: Callable[[Entry], None]) -> None:
        """Opens or bootstraps the member. `note` receives every entry before it is logged."""
        self._note = note
        self._start = int(host.wall_s() * 1000)
        no_peers = cast("PeerNetwork", _NoPeers())
        self._opened = _finished(open_member(config, host, _Inline(), no_peers))
        self.files = self._opened.files
        self.wal = self._opened.wal
        self.start = self._opened.start
        self.persisted_term = self.start.hard_state.term
        """The highest term known to be durable."""
        self.core = self._build_core(config)

    def _build_core(self, config: MemberConfig) -> MemberCore:
        opened, start = self._opened, self.start
        raft = RaftNode(
            Config(opened.member_id, election_ticks=_ELECTION_TICKS, random=lambda n: n // 2),
            hard_state=start.hard_state,
            conf=start.conf,
            snapshot=start.base,
            entries=start.entries,
            applied=opened.machine.applied_index,
            unloaded=start.unloaded,
        )
        history = _History(opened.machine)
        core = MemberCore(
            member_id=opened.member_id,
            raft=raft,
            encode_log=self._encode,
            hard_state=start.hard_state,
            machine=opened.machine,
            hub=WatchHub(
                history, lambda _: b"", max_response_bytes=_REQUEST_BYTES, random=lambda n: 0
            ),
            timing=Timing(100, _ELECTION_TICKS),
            clock=lambda: 0.0,
            request_ids=RequestIds(opened.member_id, self._start << 8),
            connected_since=lambda peer: None,
            max_request_bytes=_REQUEST_BYTES,
            catchup_entries=config.snapshot_catchup_entries,
        )
        history.core = core
        return core

    def _encode(self, hard_state: HardState | None, entries: Sequence[Entry]) -> WalBatch:
        for entry in entries:
            self._note(entry)
        return self.wal.encode(hard_state, entries)

    @property
    def machine(self) -> StateMachine:
        return self.core.machine

    def view(self) -> StateView:
        """Returns a view of the last committed state, which the caller must close."""
        return self.core.machine.view()

    # ---- running ---------------------------------------------------------------------------

    def lead(self) -> None:
        """Elects the member and applies its whole log."""
        self.core.raft.campaign()
        self.settle()
        assert self.core.is_leader, "a single member must elect itself"

    def settle(self) -> None:
        """Runs the core until it is idle."""
        core = self.core
        for _ in range(_ITERATIONS_MAX):
            work = core.turn(lambda _messages: None)
            if work.persist is not None:
                assert work.batch is not None, "a single member receives no snapshots"
                self.wal.write(work.batch, True)
                self.persisted_term = core.hard_state.term
                core.persisted(work.persist)
            for fetch in work.fetches:
                entries = self.wal.reader.read(fetch.first, fetch.last, fetch.max_bytes)
                core.raft.fetched(fetch, entries)
            busy = core.applier.busy and core.apply_slice()
            core.hub.pump()
            if core.applier.idle:
                core.machine.sweep(_SWEEP_REVISIONS)
            if not (busy or core.has_work or work.persist is not None):
                return
        raise AssertionError("the core did not become idle")

    def write(self, kind: CommandKind, payload: bytes, done: Callable[[], None]) -> None:
        """Proposes a command for `settle` to process. `done` is called on the response."""

        def on_result(_result: Any, error: EtcdError | None) -> None:
            assert error is None, error
            done()

        self.core.write(kind, payload, on_result)

    # ---- maintenance

    def snapshot(self) -> None:
        """Writes a snapshot file and releases obsolete WAL segments."""
        self.core.applier.flush()
        self.files.write_snapshot(self._opened.cluster_id)
        retained = self.files.prune(SNAPSHOT_FILES_RETAINED)
        self.wal.release(min(retained).index)

    def defragment(self) -> None:
        """Replaces the store with a compacted copy."""
        self.core.pause()
        self.files.copy_store()
        store = self.files.take_next_store()
        self.core.resume(StateMachine(store, self.files.machine_config))
        self.core.hub.restored()

    def stop(self) -> None:
        """Stops the member gracefully."""
        final_batch = self.core.final_batch()
        self.core.close()
        if final_batch is not None:
            self.wal.write(final_batch, True)
        self.wal.close()
        self.files.close(clean=True)


class _History:
    """The watch hub's history source, which uses `core`'s state machine once it is set."""

    def __init__(self, machine: StateMachine) -> None:
        self._first = machine
        self.core: MemberCore | None = None

    @property
    def _machine(self) -> StateMachine:
        return self._first if self.core is None else self.core.machine

    @property
    def revision(self) -> int:
        return self._machine.revision

    def view(self) -> StateView:
        return self._machine.view()

    def unswept_view(self) -> StateView:
        return self._machine.unswept_view()

    def peek(self) -> StateView:
        return self._machine.peek()
