"""One round: a member crashes at a fault point, restarts, and is checked against its history."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvstore.base.faults import EXIT_CODE
from kvstore.store.storage.check import check_data_dir
from tests.support.builds import ROOT, environment

__all__ = ("Forker", "History", "Outcome", "RecoveryChecker", "forker")

Pairs = dict[str, tuple[str, int]]
"""Key to (value, mod revision)."""


@dataclass
class Outcome:
    """A job's exit code and output."""

    code: int
    output: list[list[Any]]
    stderr: str = ""

    @property
    def killed(self) -> bool:
        return self.code == EXIT_CODE

    def word(self, name: str) -> Any:
        """Returns the last value reported under `name`, and fails if there is none."""
        found = [words[1] for words in self.output if words[0] == name]
        assert found, (self.code, self.output[-3:])
        return found[-1]


class Forker:
    """Runs jobs on the fork server (`fault_child`)."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.process.faults.fault_child"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd=ROOT,
            env=environment(),
        )

    def run(self, job: str, directory: Path, *, faults: str = "", seed: int = 0) -> Outcome:
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin is not None
        assert stdout is not None
        order = {"job": job, "directory": str(directory), "faults": faults, "seed": seed}
        stdin.write(json.dumps(order).encode() + b"\n")
        stdin.flush()
        output = []
        for line in stdout:
            words = json.loads(line)
            if words[0] == "ended":
                return Outcome(words[1], output)
            output.append(words)
        raise AssertionError(f"the fork server exited: {output[-3:]}")

    def close(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait(10)
        assert self._process.stdout is not None
        self._process.stdout.close()


@contextlib.contextmanager
def forker() -> Iterator[Forker]:
    server = Forker()
    try:
        yield server
    finally:
        server.close()


@dataclass
class History:
    """The requested and acknowledged writes across all runs on a directory."""

    requested: dict[str, dict[str, str | None]] = field(default_factory=dict)
    """Effects by request: key to unique value, or None for a deletion."""
    acked: dict[str, int] = field(default_factory=dict)
    """Acknowledged revision by request."""

    def copy(self) -> History:
        return History(dict(self.requested), dict(self.acked))

    def add(self, output: list[list[Any]]) -> None:
        for words in output:
            if words[0] == "ask":
                self.requested[words[1]] = words[2]
            elif words[0] == "ack":
                self.acked[words[1]] = words[2]

    def verify(self, pairs: Pairs, revision: int) -> None:
        """Asserts that the store holds the latest acknowledged writes and nothing unrequested."""
        assert revision >= max(self.acked.values(), default=0), "the revision decreased"
        by_value = {
            value: name for name, effects in self.requested.items() for value in effects.values()
        }
        latest: dict[str, tuple[int, str | None]] = {}
        open_deletes = set()
        for name, effects in self.requested.items():
            for key, value in effects.items():
                if name in self.acked:
                    latest[key] = max(
                        latest.get(key, (0, None)), (self.acked[name], value), key=lambda at: at[0]
                    )
                elif value is None:
                    open_deletes.add(key)
        for key in latest.keys() | pairs.keys():
            if key == "last":
                continue
            acked_at, acked_value = latest.get(key, (0, None))
            value, found_at = pairs.get(key, (None, 0))
            if value is None:
                assert acked_value is None or key in open_deletes, (
                    f"{key} is missing, but {acked_value} was acknowledged"
                )
                continue
            name = by_value.get(value)
            assert name is not None, f"{key} holds {value}, which was never written"
            assert self.requested[name].get(key) == value, f"{value} was not written to {key}"
            if name in self.acked:
                assert found_at == self.acked[name], f"{key}: {value} moved to {found_at}"
                assert value == acked_value, (
                    f"{key} holds {value}, but {acked_value} was acknowledged later, at {acked_at}"
                )
            else:
                assert found_at > acked_at, (
                    f"{key}: {value} at {found_at} is not newer than {acked_at}"
                )


class RecoveryChecker:
    """Checks the files of crashed members, restarts them and verifies their state."""

    def __init__(self, jobs: Forker) -> None:
        self._jobs = jobs

    def clean(self, data_dir: Path) -> None:
        """Asserts that the offline check passes, if the data directory exists yet."""
        if (data_dir / "member").exists():
            report = check_data_dir(data_dir)
            assert report.clean, report.problems

    def settle(self, directory: Path, history: History, seed: int, job: str = "settle") -> None:
        """Restarts the members, verifies them against the history, stops them and replays their
        logs."""
        members = [directory / "a", *([directory / "b"] if job != "settle" else [])]
        for data_dir in members:
            self.clean(data_dir)
        outcome = self._jobs.run(job, directory, seed=seed)
        assert outcome.code == 0, outcome.output[-3:]
        settled = outcome.word("settled")
        pairs = {key: (value, revision) for key, (value, revision) in settled["pairs"].items()}
        history.verify(pairs, settled["revision"])
        for data_dir in members:
            if not (data_dir / "member" / "wal").exists():
                continue
            self.clean(data_dir)
            # This directory is not used again, so the store can be deleted in place.
            shutil.rmtree(data_dir / "member" / "db")
            hashes = settled["hashes"]
            replayed = self._jobs.run("replay", data_dir, seed=hashes[-1])
            assert replayed.word("replayed") == hashes, data_dir.name
        for one, other in (words[1] for words in outcome.output if words[0] == "both"):
            assert one == other, "the members differ"
