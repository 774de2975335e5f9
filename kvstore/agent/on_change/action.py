"""The interface between the main loop and the two ways of running the user's command."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from kvstore.agent.on_change.instance_data import InstanceData
from kvstore.agent.on_change.settings import ServiceArgument


class Round(NamedTuple):
    """The state after the templates have been written."""

    instances: Mapping[ServiceArgument, Sequence[InstanceData]]
    changed_services: Sequence[ServiceArgument]
    key_variables: Mapping[str, str]
    has_new_output: bool
    """Whether this is the first round, or an output has changed since the last success."""


class Action(Protocol):
    """Runs the user's command."""

    forwarded_signals: tuple[signal.Signals, ...]
    finished: asyncio.Event
    """Set when `on-change` must exit, because its program has."""

    async def apply(self, state: Round) -> int:
        """Acts on a round. Returns 0, or an exit code if it must be retried. Raises StartError."""

    def forward(self, number: signal.Signals) -> None:
        """Passes one of the `forwarded_signals` on to the command, if it is running."""

    async def stop(self, number: signal.Signals) -> int:
        """Stops the command if it is running, and returns the exit code for `on-change`."""
