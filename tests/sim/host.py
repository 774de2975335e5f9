"""The host of a simulated member: a virtual disk, simulated threads and seeded randomness."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvstore.store.member.data.snapshot_process import describe
from kvstore.store.member.worker import Report
from kvstore.store.storage.layout import Layout
from kvstore.store.storage.snapshot_stream import FramedImage
from kvstore.store.storage.store import TableSpec
from tests.sim.storage.disk import DiskSession, Hang, ProcessDied
from tests.sim.storage.store import SimStoreEngine
from tests.sim.world import US

if TYPE_CHECKING:
    from tests.sim.process import Process

__all__ = ("SimHost", "SimWorker")


_HANDOVER_NS = (2 * US, 60 * US)
"""The range of delays for a handoff between the loop and a thread."""
_NEEDS_NO_DISK = "kvstore-answers"
"""The name of the worker thread that never accesses the disk."""


class _NoopLock:
    """A no-op data directory lock. Simulated directories are never shared."""

    def release(self) -> None:
        """Does nothing."""


class MemoryImage:
    """An `Image` of a simulated store. It is in memory and holds no resources."""

    def __init__(self, chunks: list[bytes]) -> None:
        self._content = b"".join(chunks)
        self.size_bytes = len(self._content)

    def read(self) -> bytes:
        content, self._content = self._content, b""
        return content

    def close(self) -> None:
        """Does nothing."""

    stop = close


class SimHost:
    """Implements `kvstore.store.member.host.Host` for one process incarnation."""

    def __init__(self, process: Process, session: DiskSession) -> None:
        self._process = process
        self._session = session
        self._engine = SimStoreEngine(session)
        self._stores: dict[Path, Any] = {}
        self._rng = process.world.prng.fork(f"host {process.name} {process.incarnation}")

    def disk(self, *, sync: bool) -> DiskSession:
        assert sync, "a simulated member always syncs"
        return self._session

    def lock(self, layout: Layout) -> _NoopLock:
        return _NoopLock()

    def cache_id(self, path: Path) -> str:
        return self._session.disk.cache_id(path)

    def open_store(self, path: Path, tables: Sequence[TableSpec], *, quota_bytes: int) -> Any:
        self._stores[path] = self._engine.open(path, tables, quota_bytes=quota_bytes)
        return self._stores[path]

    def start_snapshot(
        self, path: Path, cluster_id: int, verified: Sequence[str], on_end: Callable[[], None]
    ) -> FramedImage:
        self._engine.verify(path)
        store = self._stores[path]
        chunks: list[bytes] = []
        with closing(store.read()) as txn:
            store.copy_into(txn, chunks.append)
            return FramedImage(describe(txn, cluster_id, store.engine), MemoryImage(chunks))

    def verify_for_start(self, path: Path, meanwhile: Callable[[], None]) -> bool:
        self.verify_content(path, None)
        return True

    def repack(self, path: Path, target: Path, stop: Callable[[], bool]) -> None:
        raise AssertionError("simulated stores have no partly filled pages")

    def verify_content(self, path: Path, stop: Callable[[], bool] | None) -> None:
        self._engine.verify(path)

    def worker(self, name: str) -> SimWorker:
        return SimWorker(self._process, name)

    def wall_s(self) -> float:
        return self._process.clock.wall_s()

    def below(self, bound: int) -> int:
        return self._rng.below(bound)


class SimWorker:
    """A simulated worker thread that runs one job at a time, each at a single instant.

    A job starts shortly after submission and reports once its disk time has elapsed. A crash can
    occur before the job, at any of its disk operations, or after it.
    """

    def __init__(self, process: Process, name: str) -> None:
        self._process = process
        self._incarnation = process.incarnation
        self._name = name
        self._rng = process.world.prng.fork(f"{process.name} {process.incarnation} {name}")
        self._jobs: deque[tuple[Callable[[], Any], Report]] = deque()
        self._busy = False
        self.stalled_until_ns = 0
        """No job starts before this time."""

    def submit(self, job: Callable[[], Any], report: Report) -> None:
        """Queues `job`. `report(value, error)` is called on the loop when it completes."""
        self._jobs.append((job, report))
        if not self._busy:
            self._busy = True
            self._process.later(self._rng.between(*_HANDOVER_NS), self._work)

    def _work(self) -> None:
        process = self._process
        disk = process.disk
        if (stall_ns := self.stalled_until_ns - process.world.now_ns) > 0:
            process.later(stall_ns, self._work)
            return
        if disk.hung is Hang.BEFORE and self._name != _NEEDS_NO_DISK:
            disk.wait(lambda: self._resume(self._work))
            return
        job, report = self._jobs.popleft()
        before_ns, operations = disk.spent_ns, disk.operations
        value: Any = None
        error: BaseException | None = None
        process.world.acting = process
        try:
            value = job()
        except ProcessDied:
            return
        except BaseException as raised:  # passed to `report`, as a real worker does
            error = raised
        finally:
            process.world.acting = None
        if process.incarnation != self._incarnation or not process.alive:
            return
        took_ns = self._rng.between(*_HANDOVER_NS)
        if error is None:
            took_ns += process.disk_ns(disk.spent_ns - before_ns, self._rng)
            if disk.extra_ns and disk.spent_ns != before_ns and disk.operations == operations:
                disk.slow_reads_ns.append(process.world.now_ns + took_ns)
        if disk.hung is Hang.AFTER and disk.spent_ns != before_ns:
            disk.wait(lambda: self._resume(self._report, report, value, error))
        else:
            process.later(took_ns, self._report, report, value, error)

    def _resume(self, event: Callable[..., None], *args: Any) -> None:
        """Resumes work that a hung disk blocked, unless the process has restarted."""
        if self._process.incarnation == self._incarnation:
            self._process.later(0, event, *args)

    def _report(self, report: Report, value: Any, error: BaseException | None) -> None:
        self._process.loop.call_soon(report, value, error)
        if self._jobs:
            self._process.later(self._rng.between(*_HANDOVER_NS), self._work)
        else:
            self._busy = False

    async def run[T](self, job: Callable[[], T]) -> T:
        """Runs `job` and returns its result. Canceling the caller does not stop the job."""
        future = self._process.loop.create_future()

        def report(value: Any, error: BaseException | None) -> None:
            if future.cancelled():
                return
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(value)

        self.submit(job, report)
        result: T = await future
        return result

    async def close(self) -> None:
        """Waits for all queued jobs to complete."""
        await self.run(lambda: None)
