"""Tests that every bit flip and truncation of a 4 KiB WAL is classified as specified.

Further tests combine several disk faults (`slow`; `KVSTORE_WAL_FAULTS` sets the number of rounds).
A corrupt log may only recover to one of its earlier states, which must include everything that the
member has applied.

The loss of whole trailing batches is undetectable from the log alone, because the result is a valid
shorter log. The witness, the applied index (`applied`) and the other members protect against it.
"""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path

import pytest

from tests.sim.campaigns import counts
from tests.sim.prng import Prng
from tests.sim.storage.disk import VirtualDisk
from tests.sim.storage.wal_damage import LOG_BYTES, LongLog, actual_verdict, kinds_of_log

KINDS = tuple(kinds_of_log())

pytestmark = pytest.mark.sim


def every(step: int) -> pytest.MarkDecorator:
    """Parametrizes a test to sample every `step`-th case normally, and all cases nightly."""
    return pytest.mark.parametrize("step", [step, pytest.param(1, marks=pytest.mark.nightly)])


@every(43)
@pytest.mark.parametrize("kind", KINDS)
def test_every_flipped_bit_gets_the_right_verdict(kind: str, step: int) -> None:
    log = kinds_of_log()[kind]
    disk, path = log.disk, log.path
    whole = disk.content(path)
    assert len(whole) == LOG_BYTES
    seen: Counter[str] = Counter()
    for bit in range(0, LOG_BYTES * 8, step):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        content = bytes(damaged)
        disk.replace(path, content)
        verdict = actual_verdict(disk)
        assert verdict == log.flipped(bit // 8), bit
        if verdict.state is None:
            assert disk.content(path) == content, "a rejected log must not be modified"
        else:
            assert disk.content(path) == whole, "the torn tail must be erased"
        seen["corrupt" if verdict.state is None else "torn"] += 1
    assert seen["corrupt"] == len(range(0, log.batches[-1].end * 8, step))
    counts.record(f"wal-flips-{kind}", flips=seen.total(), **seen)


@every(29)
@pytest.mark.parametrize("kind", KINDS)
def test_every_truncation_gets_the_right_verdict(kind: str, step: int) -> None:
    log = kinds_of_log()[kind]
    disk, path = log.disk, log.path
    whole = disk.content(path)
    applied = log.states[-1].hard_state.commit
    seen: Counter[str] = Counter()
    for left in range(0, LOG_BYTES + 1, step):
        for known in (0, applied):
            disk.replace(path, whole[:left])
            verdict = actual_verdict(disk, applied=known)
            assert verdict == log.cut(left), (left, known)
            if verdict.state is None:
                seen["corrupt"] += 1
                assert disk.content(path) == whole[:left], "a rejected log must not be modified"
                continue
            seen["clean"] += 1
            assert disk.content(path) == whole
    assert seen["corrupt"] > 100 // step
    assert seen["clean"] > 100 // step or kind == "full"
    counts.record(f"wal-truncations-{kind}", truncations=seen.total(), **seen)


@pytest.mark.parametrize("kind", KINDS)
def test_every_lost_sector_gets_the_right_verdict(kind: str) -> None:
    log = kinds_of_log()[kind]
    whole = log.disk.content(log.path)
    torn = 0
    for sector in range(0, LOG_BYTES, 512):
        content = whole[:sector] + bytes(512) + whole[sector + 512 :]
        if content == whole:
            continue  # the sector was already zero
        log.disk.replace(log.path, content)
        verdict = actual_verdict(log.disk)
        assert verdict == log.lost(sector), sector
        torn += verdict.torn is not None
    assert torn == (3 if kind == "unsynced" else 0)  # one batch spans three sectors


# ---- combined faults


def damage(log: LongLog, prng: Prng) -> Counter[str]:
    """Injects one to four random faults, and returns those that had an effect."""
    disk = log.disk
    paths = list(log.past[-1])
    for _ in range(1 + min(prng.below(4), prng.below(4))):
        # Prefer the last segment, because faults elsewhere are always classified as corruption.
        path = paths[-1 if prng.chance(3, 4) else prng.below(len(paths))]
        size = len(disk.content(path))
        sector = prng.below(LOG_BYTES // 512)
        kind = prng.weighted(
            ((3, "flip"), (3, "zero"), (3, "stale"), (3, "misdirect"), (1, "cut"), (1, "old"))
        )
        if kind == "flip":
            disk.flip_bit(path, prng.below(LOG_BYTES * 8))
        elif kind == "zero":
            disk.zero_sector(path, sector)
        elif kind == "stale":
            old = prng.pick(log.past).get(path, bytes(LOG_BYTES))
            put(disk, path, sector, old[sector * 512 : sector * 512 + 512], "sector stale")
        elif kind == "misdirect":
            disk.misdirect(path, sector, prng.pick(paths), prng.below(LOG_BYTES // 512))
        elif kind == "cut":
            disk.replace(path, disk.content(path)[: prng.below(size + 1)])
            disk.fired["file cut"] += 1
        elif path in (past := prng.pick(log.past)):
            disk.replace(path, past[path])
            disk.fired["file of the past"] += 1
    fired = Counter(disk.fired)
    disk.fired.clear()
    return fired


def put(disk: VirtualDisk, path: Path, sector: int, data: bytes, kind: str) -> None:
    content = disk.content(path)
    changed = content[: sector * 512] + data + content[sector * 512 + 512 :]
    if sector * 512 < len(content) and changed != content:
        disk.replace(path, changed[: len(content)])
        disk.fired[kind] += 1


def run_faults(rounds: int, seed: int) -> Counter[str]:
    """Checks `rounds` randomly corrupted logs and returns the counters."""
    log, prng = LongLog(), Prng(seed)
    good = log.past[-1]
    known = {*log.states, *log.unsynced}
    log.disk.fired.clear()
    seen: Counter[str] = Counter()
    for _ in range(rounds):
        fired = damage(log, prng)
        changed = [path for path in good if log.disk.content(path) != good[path]]
        # A member knows its applied index, unless it is rebuilding its store from the log.
        applied = log.applied if prng.chance(1, 2) else 0
        verdict = actual_verdict(log.disk, applied=applied)
        seen.update(fired)
        seen["faults"] += fired.total()
        if verdict.state is None:
            assert changed, "an intact log was rejected"
            seen["refused"] += 1
        else:
            assert verdict.state in known, "the recovered state must be an earlier state of the log"
            assert len(verdict.state.entries) >= applied
            assert len(verdict.state.entries) >= verdict.state.hard_state.commit
            is_whole = verdict.state == log.states[-1]
            seen["whole" if is_whole else "shorter"] += 1
        for path in log.files():
            if path in good:
                log.disk.replace(path, good[path])
    return seen


@pytest.mark.integration
def test_combined_faults_recover_only_earlier_states() -> None:
    seen = run_faults(500, seed=1)
    kinds = ("bit flipped", "sector zeroed", "sector stale", "write misdirected", "file cut")
    for kind in (*kinds, "file of the past", "refused", "whole", "shorter"):
        assert seen[kind] > 6, (kind, seen)
    counts.record("wal-faults", rounds=500, **seen)


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_very_many_faults() -> None:
    rounds = int(os.environ.get("KVSTORE_WAL_FAULTS", "100000"))
    seen = run_faults(rounds, seed=2)
    print(rounds, dict(seen))
    counts.record("wal-faults", rounds=rounds, **seen)
