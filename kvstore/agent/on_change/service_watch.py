"""Watches one service, tracking its instances and the last state that was processed."""

from __future__ import annotations

import logging
from collections.abc import Callable

from kvstore.agent.on_change.instance_data import InstanceData, instance_data
from kvstore.agent.on_change.settings import ServiceArgument
from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.errors import KvError
from kvstore.client.registry.aio.reader import AsyncReader
from kvstore.client.registry.results import Update
from kvstore.client.registry.stream import Cursor
from kvstore.client.registry.values import Health, Selection
from kvstore.client.registry.view import EMPTY, apply_update

_LOG = logging.getLogger(__name__)


class ServiceWatch:
    """A watch on one service. It retains the last known instances while the cluster is unreachable.

    An update is acknowledged only after the command has succeeded, so a draining instance can wait
    until the load balancer has dropped it.
    """

    def __init__(
        self,
        connection: AsyncConnection,
        service: ServiceArgument,
        selection: Selection,
        subscriber: str,
        on_change: Callable[[], None],
    ) -> None:
        """`on_change` is called when `instances` or `rejected` changes."""
        self.service = service
        self.instances: tuple[InstanceData, ...] | None = None
        """The current instances, or None before the first update."""
        self.error: KvError | None = None
        """The current connection error, if any."""
        self.rejected = False
        """Whether the cluster rejected the initial watch request."""
        self._processed: tuple[InstanceData, ...] | None = None
        self._selection = selection
        self._view = EMPTY
        self._last_update: Update | None = None
        self._on_change = on_change
        cursor = Cursor(
            namespace=service.service.namespace,
            service=service.service.service,
            selection=selection,
            subscriber=subscriber,
        )
        self._reader = AsyncReader(connection, cursor, self, acknowledges=False)

    def start(self) -> None:
        self._reader.start()

    async def stop(self) -> None:
        self._reader.stop()
        await self._reader.join()

    @property
    def changed(self) -> bool:
        """Whether the instances differ from the last processed state."""
        return self.instances != self._processed

    def checkpoint(self) -> Callable[[], None]:
        """Captures the current state, and returns a callback that marks it as processed."""
        instances, last_update = self.instances, self._last_update

        def done() -> None:
            self._processed = instances
            applied = last_update if self.changed else self._last_update
            if applied is not None:
                self._reader.applied(applied)

        return done

    # ---- reader callbacks ----------------------------------------------------------------------

    async def apply(self, update: Update) -> None:
        """See `AsyncSink`."""
        if self.error is not None:
            _LOG.info("%s: reconnected to the cluster", self.service.text)
        self.error = None
        self._last_update = update
        change = apply_update(self._view, update, self._selection)
        self._view = change.view
        if change or self.instances is None:
            any_status = self._selection.health is Health.ALL
            view = change.view
            instances = instance_data(view.instances if any_status else view.candidates)
            if instances != self.instances:
                self.instances = instances
                self._on_change()
        if not self.changed:
            self._reader.applied(update)

    def lost(self, error: KvError, refused: bool) -> bool:
        """See `AsyncSink`."""
        refused = refused and self.instances is None
        if self.error is None and not refused:
            state = (
                "no instances received yet"
                if self.instances is None
                else "keeping the last known instances"
            )
            _LOG.warning(
                "%s: cluster unavailable, %s; retrying: %s", self.service.text, state, error
            )
        self.error = error
        if refused:
            self.rejected = True
            self._on_change()
        return not refused
