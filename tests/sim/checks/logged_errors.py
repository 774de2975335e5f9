"""Treats unexpected exceptions in the product's log as violations.

Background tasks, transfers and peer handlers catch unexpected exceptions, log them and retry, which
would otherwise hide bugs from the simulator.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from kvstore.errors import EtcdError
from kvstore.store.member.errors import StartupError
from kvstore.store.storage.errors import StorageError
from tests.sim.checks.observer import ViolationError
from tests.sim.storage.disk import ProcessDied

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("LoggedErrorHandler",)

_EXPECTED_ERRORS = (
    EtcdError,
    StorageError,
    StartupError,
    OSError,
    EOFError,
    TimeoutError,
    ProcessDied,
)


class LoggedErrorHandler(logging.Handler):
    """A log handler that captures the product's errors while a seed runs and suppresses its
    output."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.world: World | None = None
        self._loggers = [logging.getLogger(name) for name in ("kvstore", "raft", "asyncio")]
        self._before: list[tuple[int, bool]] = []

    def __enter__(self) -> LoggedErrorHandler:
        for logger in self._loggers:
            self._before.append((logger.level, logger.propagate))
            logger.setLevel(logging.ERROR)
            logger.propagate = False
            logger.addHandler(self)
        return self

    def __exit__(self, *failure: object) -> None:
        for logger, (level, propagate) in zip(self._loggers, self._before, strict=True):
            logger.removeHandler(self)
            logger.setLevel(level)
            logger.propagate = propagate
        self._before.clear()

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if self.world is None or error is None or isinstance(error, _EXPECTED_ERRORS):
            return
        self.world.violate(ViolationError("K4", f"{record.getMessage()}: {error!r}"))
