"""A pytest plugin that makes long campaigns resumable: `-p tests.support.runner.pieces`.

`--progress FILE` records each finished test and skips those that already passed. `--until TIME`
(Unix time) starts no test after that time. A campaign can therefore be stopped at any point and
resumed by the next run. Parallel runs with the same `--shared` directory run each test only once.
`Progress` reads the progress file.
"""

from __future__ import annotations

import json
import time
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import pytest

__all__ = ("Progress", "note")

_PASSED_FOR_S: Final = 7 * 86_400
"""Results older than this expire. Otherwise a test that fails every night would keep the rest of
its campaign from ever running again."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a campaign."""

    planned: frozenset[str] = frozenset()
    """All tests of the campaign."""
    ended: dict[str, dict[str, Any]] = field(default_factory=dict)
    """Results of the finished tests: `outcome` and `at`."""

    @classmethod
    def read(cls, path: Path) -> Progress:
        """Reads a progress file, ignoring a truncated last line."""
        planned: frozenset[str] = frozenset()
        ended: dict[str, dict[str, Any]] = {}
        lines = path.read_text().splitlines(keepends=True) if path.exists() else []
        for line in lines:
            if not line.endswith("\n"):
                break
            match json.loads(line):
                case {"planned": names}:
                    planned = frozenset(names)
                case {"test": name, "at": at, **rest} if at > time.time() - _PASSED_FOR_S:
                    ended[name] = {"at": at, **rest}
        return cls(planned, {name: ended[name] for name in sorted(planned & ended.keys())})

    def named(self, outcome: str) -> list[str]:
        """Returns the tests with the given outcome."""
        return [name for name, each in self.ended.items() if each["outcome"] == outcome]

    @property
    def left(self) -> list[str]:
        """The tests that have not run yet or have failed."""
        return sorted(self.planned - self.ended.keys()) + self.named("failed")

    @property
    def whole(self) -> bool:
        """Whether every test has passed or was skipped because a tool is missing."""
        return bool(self.planned) and not self.left

    def __str__(self) -> str:
        if not self.planned:
            return "not started"
        if self.whole:
            return "whole"
        if failed := self.named("failed"):
            return f"FAILED: {', '.join(failed)}"
        return f"stopped after {len(self.ended)} of {len(self.planned)}"


def note(path: Path, **what: Any) -> None:
    """Appends a record: either the test list (`planned`) or the result of one `test`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab", buffering=0) as file:  # single write: the file is shared
        file.write(json.dumps(what).encode() + b"\n")


class _ProgressPlugin:
    """Writes the progress file and skips the tests that it lists as passed."""

    def __init__(self, path: Path, options: Any) -> None:
        self._path = path
        self._until: float = options.until
        self._shared: Path | None = options.shared
        self._outcomes: dict[str, str] = {}

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        """Keeps only the remaining tests. Runs after selection by marker."""
        note(self._path, planned=[item.nodeid for item in items])
        left = set(Progress.read(self._path).left)
        config.hook.pytest_deselected(items=[each for each in items if each.nodeid not in left])
        items[:] = [each for each in items if each.nodeid in left]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Records a test's result. Called after setup, call and teardown."""
        name = report.nodeid
        if self._outcomes.get(name, "passed") == "passed":
            self._outcomes[name] = report.outcome
        if report.when == "teardown":
            note(self._path, test=name, outcome=self._outcomes[name], at=int(time.time()))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> bool | None:
        """Silently skips tests claimed by other runs, and all tests after the deadline."""
        if time.time() <= self._until and self._is_ours(item):
            return None
        # Tear down the fixtures that the previous test left open for this one.
        item.session._setupstate.teardown_exact(nextitem)
        return True

    def _is_ours(self, item: pytest.Item) -> bool:
        if self._shared is None:
            return True
        self._shared.mkdir(parents=True, exist_ok=True)
        try:
            (self._shared / sha256(item.nodeid.encode()).hexdigest()).touch(exist_ok=False)
        except FileExistsError:
            return False
        return True


def pytest_addoption(parser: pytest.Parser) -> None:
    """Adds the plugin's options."""
    group = parser.getgroup("pieces")
    group.addoption(
        "--progress", type=Path, metavar="FILE", help="record results in FILE and resume from it"
    )
    group.addoption(
        "--until", type=float, default=float("inf"), help="start no test after this Unix time"
    )
    group.addoption(
        "--shared", type=Path, metavar="DIR", help="directory in which parallel runs claim tests"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Registers the plugin if a progress file is given."""
    if path := config.option.progress:
        config.pluginmanager.register(_ProgressPlugin(path, config.option))
