"""The agent's own exit codes and its startup error."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Final


class AgentExit(IntEnum):
    """Exit codes that originate in the agent rather than in the application."""

    STOPPED = 0
    USAGE = 2
    FAILED = 125
    NOT_EXECUTABLE = 126
    NOT_FOUND = 127


EXIT_MEANINGS: Final[Mapping[AgentExit, str]] = {
    AgentExit.STOPPED: "clean shutdown, with no command to run",
    AgentExit.USAGE: "invalid command line or configuration file; nothing was started",
    AgentExit.FAILED: "the agent failed, or the cluster rejected the registration",
    AgentExit.NOT_EXECUTABLE: "the command cannot be executed",
    AgentExit.NOT_FOUND: "the command was not found",
}


class StartError(Exception):
    """A fatal agent error, with an exit code and a message for the operator."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
