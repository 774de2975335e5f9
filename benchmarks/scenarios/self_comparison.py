"""Compares a store with itself: puts with many and few keys, and with and without a snapshot.

Each result is a ratio within one store, so it can be checked against a target without etcd. etcd's
own ratio is reported too, where there is one.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from benchmarks import calls
from benchmarks.background import Background
from benchmarks.generator.jobs import Job, Outcome
from benchmarks.generator.steady import END
from benchmarks.scenarios.loads import Run, Timing, run_load
from benchmarks.scenarios.rows import BASE_KEYS, Row
from benchmarks.scenarios.validation import reasons_void
from benchmarks.sides import Side, StoreError, generate
from tests.support.servers import Server

__all__ = ("own_snapshot_p99", "p99_ratio", "put_keys", "snapshot_p99")

PUT_RATE = 1000
"""Puts per second, sent at a fixed rate on one connection during the snapshot measurements."""
FEED_BYTES, FEED_CALLS = 56_000, 256
"""The size of each request that grows the log, and the number sent between checks."""
FEED_MAX_S = 120.0
QUIET_S = 2.0
"""If no snapshot starts within this time, none is due. Members check once per second."""
AFTER_S = 0.5
"""Extra measuring time after a snapshot, to include the removal of older files."""


def put_keys(side: Side, row: Row, timing: Timing, seed: int) -> Run:
    """Returns the put rate with `row.keys` keys divided by the rate with 1,000 keys."""
    few = side.baseline()
    side.fill(row.keys, row.value_bytes)
    put = replace(row, load="put")

    def many_keys() -> Run:
        return run_load(side, put, timing, seed)

    def few_keys() -> Run:
        side.suspend()
        with few.active():
            run = run_load(few, replace(put, keys=BASE_KEYS), timing, seed)
        side.resume()
        return run

    # Alternate the order, so that any carry-over from the first run affects both equally.
    if seed % 2:
        few_keys_run, many_keys_run = few_keys(), many_keys()
    else:
        many_keys_run, few_keys_run = many_keys(), few_keys()
    void = [f"{row.keys:,} keys: {reason}" for reason in many_keys_run.void]
    void += [f"{BASE_KEYS:,} keys: {reason}" for reason in few_keys_run.void]
    value = many_keys_run.value / few_keys_run.value if few_keys_run.value else 0.0
    rates = {"per_s_many_keys": many_keys_run.value, "per_s_few_keys": few_keys_run.value}
    return Run(value, None, void, rates)


def snapshot_p99(side: Side, row: Row, timing: Timing, seed: int) -> Run:
    """Returns the put p99 while a client downloads backups, divided by the p99 just before."""
    backups: list[Outcome] = []

    def read(puts: Background) -> None:
        job = Job(
            kind="reading",
            ports=[side.leader.client_port],
            connections=1,
            inflight=1,
            seconds=timing.seconds,
            warmup_s=0,
        )
        with Background(job) as reader:
            puts.send("with")
            backups.append(reader.finish("go", within_s=timing.seconds + 600))

    run = _with_and_without(side, row, timing, seed, read)
    (backup,) = backups
    expected_bytes = row.keys * row.value_bytes
    if backup.failures or backup.received_bytes < backup.count * expected_bytes:
        run.void.append(
            f"{backup.count} backups contain {backup.received_bytes:,} bytes, less than "
            f"{expected_bytes:,} each: {backup.failures}"
        )
    seconds = backup.seconds / backup.count if backup.count else 0.0
    return replace(run, extra={**run.extra, "snapshot_s": round(seconds, 3)})


def own_snapshot_p99(side: Side, row: Row, timing: Timing, seed: int) -> Run:
    """Returns the put p99 during the leader's periodic snapshot, divided by the p99 before."""
    took: list[float] = []

    def make(puts: Background) -> None:
        puts.send("feed")
        # A periodic snapshot is triggered by log growth. Transactions whose comparison fails grow
        # the log without changing the store.
        deadline = time.monotonic() + FEED_MAX_S
        while not _snapshot_in_progress(side.leader):
            if time.monotonic() > deadline:
                raise StoreError(
                    f"no snapshot started after growing the log for {FEED_MAX_S:.0f} s"
                )
            _grow_log(side, seed)
        puts.send("with")
        began = time.monotonic()
        while _snapshot_in_progress(side.leader):
            time.sleep(0.005)
        took.append(time.monotonic() - began)
        time.sleep(AFTER_S)

    run = _with_and_without(side, row, timing, seed, make)
    return replace(run, extra={**run.extra, "snapshot_s": round(took[0], 3)})


def _with_and_without(
    side: Side, row: Row, timing: Timing, seed: int, snapshot: Callable[[Background], None]
) -> Run:
    """Sends puts at a fixed rate for `timing.seconds`, and continues while `snapshot` runs.

    `snapshot` must start the "with" phase when the measured period begins.
    """
    side.fill(row.keys, row.value_bytes)
    _wait_for_snapshots(side.leader)
    job = Job(
        kind="steady",
        ports=[side.leader.client_port],
        connections=1,
        inflight=1,
        seconds=0,
        warmup_s=0,
        pids=side.pids(),
        methods=[calls.put(row.value_bytes).to_json()],
        keys=row.keys,
        seed=seed,
        options={"rate": PUT_RATE},
    )
    before = side.revision()
    with Background(job) as puts:
        time.sleep(timing.warmup_s)
        initial_files = _files(side.leader)
        puts.send("without")
        time.sleep(timing.seconds)
        disturbed = _snapshot_in_progress(side.leader) or _files(side.leader) != initial_files
        snapshot(puts)
        done = puts.finish(END)
    void = reasons_void(done, revisions=side.revision() - before, response_bytes=10)
    if disturbed:
        void.append("a snapshot was taken during the baseline period")
    return Run(p99_ratio(done, void), done, void)


def p99_ratio(done: Outcome, void: list[str]) -> float:
    """Returns the p99 with a snapshot divided by the p99 without.

    Appends a reason to `void` if either phase has too few calls.
    """
    for phase in ("with", "without"):
        count = done.extra.get(f"calls_{phase}", 0.0)
        # A p99 needs at least 100 samples.
        if count < 100:
            void.append(f"{count:.0f} calls {phase} a snapshot are too few for a p99")
            return 0.0
    return done.extra["p99_with"] / done.extra["p99_without"]


def _grow_log(side: Side, seed: int) -> None:
    done = generate(
        Job(
            kind="unary",
            ports=[side.leader.client_port],
            connections=4,
            inflight=16,
            seconds=FEED_MAX_S,
            warmup_s=0,
            methods=[calls.failing_conditional_put(FEED_BYTES).to_json()],
            # Keys 0 to FEED_CALLS - 1 exist, so the comparison fails as intended.
            keys=FEED_CALLS,
            seed=seed,
            step=1,
        )
    )
    if done.failures:
        raise StoreError(f"failed to grow the log: {done.failures}")


def _snapshots(server: Server) -> Path:
    return server.data_dir / "member" / "snap"


def _snapshot_in_progress(server: Server) -> bool:
    """Returns whether the member is writing a kvstore snapshot file."""
    return any(_snapshots(server).glob("*.kvs.tmp"))


def _files(server: Server) -> set[str]:
    return {path.name for path in _snapshots(server).glob("*.kvs")}


def _wait_for_snapshots(server: Server) -> None:
    """Waits until the member has finished all snapshots of the loaded data."""
    deadline = time.monotonic() + FEED_MAX_S
    since, files = time.monotonic(), _files(server)
    while (now := time.monotonic()) - since < QUIET_S:
        if now > deadline:
            raise StoreError(f"{server.name} is still taking snapshots after {FEED_MAX_S:.0f} s")
        if _snapshot_in_progress(server) or _files(server) != files:
            since, files = now, _files(server)
        time.sleep(0.05)
