"""Tests for fault injection: its syntax, its actions and its overhead when disabled."""

from __future__ import annotations

import ast
import errno
import logging
import signal
import subprocess
import sys
import time
import timeit
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.base import faults
from kvstore.base.faults import Fault, FaultsError
from kvstore.cli.serve import serve
from kvstore.pb import rpc_pb2
from kvstore.store.statemachine import CommandKind, StateMachine
from kvstore.store.statemachine.command import encode
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import DiskError, StoreFailedError, StoreFullError
from kvstore.store.storage.fault_points import disk_point, store_point
from kvstore.store.storage.wal.log import Wal, WalIdentity
from raft.types import Entry
from tests.support.builds import environment
from tests.support.memory_store import MemoryStore

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(autouse=True)
def _disarmed() -> Iterator[None]:
    yield
    faults.install(None)
    for counts in (faults.passed, faults.fired):
        counts.update(dict.fromkeys(counts, 0))


def test_valid_fault_specifications_are_parsed() -> None:
    assert faults.parse(
        "wal.after_write=exit, store.after_commit=exit:17,wal.before_sync=eio:2,"
        "snapshot.piece=enospc,apply.before=sleep:50ms,apply.after=sleep:2s"
    ) == (
        Fault("wal.after_write", "exit"),
        Fault("store.after_commit", "exit", 17),
        Fault("wal.before_sync", "eio", 2),
        Fault("snapshot.piece", "enospc"),
        Fault("apply.before", "sleep", seconds=0.05),
        Fault("apply.after", "sleep", seconds=2.0),
    )


@pytest.mark.parametrize(
    "text", ["wal.after_writ=exit", "=exit", "", ",", "apply.one_entry=exit", "wal=exit"]
)
def test_unknown_point_error_lists_all_points(text: str) -> None:
    with pytest.raises(
        FaultsError, match=r"unknown fault point .* valid points are .*wal\.after_write, "
    ) as e:
        faults.parse(text)
    assert all(name in str(e.value) for name in faults.POINTS)


@pytest.mark.parametrize(
    "what",
    [
        "", "exi", "exit:", "exit:0", "exit:-1", "exit:x", "eio:0", "enospc:1.5", "sleep",
        "sleep:", "sleep:50", "sleep:ms", "sleep:-5ms", "sleep:5m", "exit=3",
    ],
)  # fmt: skip
def test_unknown_action_error_lists_all_actions(what: str) -> None:
    with pytest.raises(FaultsError, match=r"exit, eio or enospc .* sleep"):
        faults.parse(f"wal.after_write={what}")


def test_fault_round_trips_through_str() -> None:
    for text in ("wal.after_write=exit", "apply.after=eio:3", "apply.before=sleep:50ms"):
        assert str(*faults.parse(text)) == text


def test_serve_rejects_an_invalid_specification() -> None:
    result = CliRunner().invoke(serve, [], env={faults.VARIABLE: "wal.after_sync=explode"})
    assert result.exit_code == 2
    assert "KVSTORE_FAULTS: invalid action 'explode' for wal.after_sync" in result.output


def test_unarmed_points_do_nothing_and_are_not_counted() -> None:
    faults.point("wal.after_write")
    faults.point("not validated")
    assert not faults.maybe("apply.wait")
    assert not any(faults.passed.values())


def test_error_fires_on_one_hit_or_on_every_hit(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        faults.arm(faults.parse("wal.before_sync=eio:2,wal.after_sync=enospc"))
    assert "fault injection enabled by KVSTORE_FAULTS" in caplog.text
    assert "wal.before_sync=eio:2" in caplog.text
    numbers = []
    for name in ("wal.before_sync", "wal.after_sync") * 3:
        try:
            faults.point(name)
        except OSError as error:
            numbers.append((name, error.errno))
    full = ("wal.after_sync", errno.ENOSPC)
    assert numbers == [full, ("wal.before_sync", errno.EIO), full, full]
    assert (faults.passed["wal.before_sync"], faults.fired["wal.before_sync"]) == (3, 1)
    assert (faults.passed["wal.after_sync"], faults.fired["wal.after_sync"]) == (3, 3)


def test_storage_points_raise_disk_and_store_errors() -> None:
    faults.arm(faults.parse("wal.before_sync=eio,store.before_commit=eio:1"))
    with pytest.raises(DiskError, match=r"Input/output error.*Check the disk") as failed:
        disk_point("wal.before_sync", Path("x"))
    assert failed.value.errno == errno.EIO
    with pytest.raises(StoreFailedError, match="Input/output error"):
        store_point("store.before_commit", "x")
    faults.arm(faults.parse("store.before_commit=enospc"))
    with pytest.raises(StoreFullError, match="No space left"):
        store_point("store.before_commit", "x")


def test_sleep_blocks_the_caller() -> None:
    faults.arm(faults.parse("apply.before=sleep:30ms"))
    began = time.perf_counter()
    faults.point("apply.before")
    assert time.perf_counter() - began >= 0.03


def test_exit_skips_cleanup() -> None:
    """As with kill -9, no buffer is flushed and no `finally` block runs."""
    code = (
        "import atexit\n"
        "from kvstore.base import faults\n"
        "atexit.register(print, 'said goodbye', flush=True)\n"
        "faults.arm(faults.parse('wal.after_sync=exit:3'))\n"
        "print('unflushed')\n"
        "try:\n"
        "    for number in range(5):\n"
        "        faults.point('wal.after_sync')\n"
        "finally:\n"
        "    print('finally', flush=True)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        cwd=ROOT,
        env=environment(PYTHONUNBUFFERED=""),
    )
    assert (done.returncode, done.stdout) == (128 + signal.SIGKILL, "")
    assert done.stderr.endswith("fault point: wal.after_sync=exit:3\n")


def test_installed_hooks_observe_points_and_decide_choices() -> None:
    seen = []
    faults.install(seen.append, lambda name: name == "apply.wait")
    faults.point("wal.after_write")
    assert faults.maybe("apply.wait")
    assert not faults.maybe("sweep.one_revision")
    faults.install(None)
    faults.point("wal.after_write")
    assert not faults.maybe("apply.wait")
    assert seen == ["wal.after_write"]
    assert faults.passed["wal.after_write"] == 1
    assert (faults.fired["apply.wait"], faults.fired["sweep.one_revision"]) == (1, 0)


def names_in_source() -> Counter[str]:
    """Counts the uses of each fault point and choice name in the source."""
    calls = ("faults.point", "faults.maybe", "disk_point", "store_point")
    names: Counter[str] = Counter()
    for path in (ROOT / "kvstore").rglob("*.py"):
        if path.name in ("faults.py", "fault_points.py"):
            continue
        source = path.read_text()
        if not any(f"{name}(" in source for name in calls):
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in calls:
                assert isinstance(node.args[0], ast.Constant), (
                    f"{path}:{node.lineno}: the name must be a string literal"
                )
                names[node.args[0].value] += 1
    return names


@pytest.mark.integration
def test_every_point_is_listed_and_every_listed_one_exists() -> None:
    assert set(names_in_source()) == {*faults.POINTS, *faults.CHOICES}
    assert not set(faults.POINTS) & set(faults.CHOICES)


def _empty(_name: str) -> None:
    """Does nothing, as a baseline for the cost of a function call."""


def test_unarmed_point_has_negligible_overhead() -> None:
    """A point costs about as much as an empty function (measured at 22 ns), and a storage point
    twice that."""
    path = Path("x")

    def best_s(call: Callable[[], object]) -> float:
        return min(timeit.repeat(call, number=1000, repeat=50)) / 1000

    for call in (
        lambda: faults.point("wal.after_write"),
        lambda: faults.maybe("apply.wait"),
        lambda: disk_point("wal.after_write", path),
    ):
        # Timings fluctuate on a busy host, so use the best ratio.
        ratio = min(best_s(call) / best_s(lambda: _empty("wal.after_write")) for _ in range(3))
        assert ratio < 4, f"{ratio:.1f} times the cost of an empty call"


def test_points_are_hit_per_batch_not_per_entry(tmp_path: Path) -> None:
    wal = Wal.create(OsDisk(), tmp_path, WalIdentity(1, 1), segment_bytes=1 << 20)
    machine = StateMachine(MemoryStore(StateMachine.TABLES))
    faults.install(lambda name: None)
    counts = []
    index = 0
    for size in (1, 500):
        before = sum(faults.passed.values())
        entries = []
        for _ in range(size):
            index += 1
            put = rpc_pb2.PutRequest(key=b"%d" % index, value=b"v").SerializeToString()
            entries.append(Entry(index, 1, 0, encode(CommandKind.PUT, index, put)))
        wal.write(wal.encode(None, entries), True)
        batch = machine.begin(entries, ())
        while not batch.step():
            pass
        counts.append(sum(faults.passed.values()) - before)
    wal.close()
    assert counts == [6, 6], "expected one point before and after each of write, sync and commit"
