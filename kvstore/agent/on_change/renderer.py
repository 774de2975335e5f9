"""Renders all templates and variables from one snapshot, then watches the keys that they read.

Templates run in a thread, where they can wait for a key whose name they have just computed.
Jinja2's asynchronous mode is no alternative, because filters such as `sort` fail in it after `map`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from kvstore.agent.on_change.instance_data import InstanceData
from kvstore.agent.on_change.key_snapshot import KeySnapshot
from kvstore.agent.on_change.key_variables import key_variables
from kvstore.agent.on_change.key_watch import KeyWatch
from kvstore.agent.on_change.settings import ServiceArgument, Settings
from kvstore.agent.on_change.templates import Rendering, TemplateFile
from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.call import Unary
from kvstore.client.errors import CompactedError

COMPACTION_RETRIES: Final = 10
"""How often a round starts again at once because its revision was compacted while it read."""

type _Instances = Mapping[ServiceArgument, Sequence[InstanceData]]
type _Result = tuple[list[Rendering], dict[str, str]]


class Renderer:
    """Computes the outputs and the variables. It writes nothing."""

    def __init__(
        self,
        connection: AsyncConnection,
        settings: Settings,
        files: Sequence[TemplateFile],
        on_change: Callable[[], None],
    ) -> None:
        """`on_change` is called when a key that the last rendering read may have changed."""
        self._connection = connection
        self._settings = settings
        self._files = files
        self._watch = KeyWatch(connection, on_change)
        self._expected: set[bytes] = set()
        """The single keys that the next rendering is likely to read."""

    @property
    def keys_changed(self) -> bool:
        """Whether a key that the last rendering read may have changed."""
        return self._watch.changed

    async def stop(self) -> None:
        await self._watch.stop()

    async def render(self, instances: _Instances) -> _Result:
        """Returns each template's output, and the variables from keys.

        Raises BadKeyError, BadTemplateError or KvError.
        """
        for _ in range(COMPACTION_RETRIES):
            with suppress(CompactedError):
                return await self._attempt(instances)
        return await self._attempt(instances)

    async def _attempt(self, instances: _Instances) -> _Result:
        await self._watch.stop()
        loop = asyncio.get_running_loop()

        def call(operation: Unary[Any]) -> Any:
            return asyncio.run_coroutine_threadsafe(self._connection.call(operation), loop).result()

        snapshot = KeySnapshot(call, self._expected)
        try:
            result = await asyncio.to_thread(self._evaluate, instances, snapshot)
        except Exception:
            self._start_watch(snapshot)  # A change of these keys may remove the error.
            self._expected = max(self._expected, snapshot.keys, key=len)
            raise
        self._start_watch(snapshot)
        self._expected = snapshot.keys
        return result

    def _evaluate(self, instances: _Instances, snapshot: KeySnapshot) -> _Result:
        variables = key_variables(snapshot, self._settings.environment)
        return [each.render(instances, snapshot) for each in self._files], variables

    def _start_watch(self, snapshot: KeySnapshot) -> None:
        if not self._settings.once:
            self._watch.start(snapshot.keys, snapshot.prefixes, snapshot.revision)
