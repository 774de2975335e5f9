"""Logs each problem once for as long as it persists."""

from __future__ import annotations

import logging
from collections.abc import Hashable, Iterable

_LOG = logging.getLogger(__name__)


class ProblemLog:
    """The current problems of each subject, such as a service."""

    def __init__(self) -> None:
        self._current: dict[Hashable, frozenset[str]] = {}

    def report(self, subject: Hashable, problems: Iterable[str] = ()) -> None:
        """Replaces the subject's problems and logs those that are new."""
        current = frozenset(problems)
        for problem in sorted(current - self._current.pop(subject, frozenset())):
            _LOG.warning("%s", problem)
        if current:
            self._current[subject] = current
