"""Watches one service, tracking its instances and the last state that was processed."""

from __future__ import annotations

import logging
from collections.abc import Callable

from kvstore.agent.on_change.facts import Facts, facts_of
from kvstore.agent.on_change.settings import Named
from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.errors import KvError
from kvstore.client.registry.aio.reader import AsyncReader
from kvstore.client.registry.answers import Update
from kvstore.client.registry.stream import Cursor
from kvstore.client.registry.values import Health, Selection
from kvstore.client.registry.view import EMPTY, updated

__all__ = ("Followed",)

_LOG = logging.getLogger(__name__)


class Followed:
    """A watch on one service. It retains the last known instances while the cluster is unreachable.

    An update is acknowledged only after the command has succeeded, so a draining instance can wait
    until the load balancer has dropped it.
    """

    def __init__(
        self,
        connection: AsyncConnection,
        named: Named,
        selection: Selection,
        subscriber: str,
        news: Callable[[], None],
    ) -> None:
        """`news` is called when `answer` or `refused` changes."""
        self.named = named
        self.answer: tuple[Facts, ...] | None = None
        """The current instances, or None before the first update."""
        self.trouble: KvError | None = None
        """The current connection error, if any."""
        self.refused = False
        """Whether the cluster rejected the initial watch request."""
        self._done: tuple[Facts, ...] | None = None
        self._selection = selection
        self._view = EMPTY
        self._heard: Update | None = None
        self._news = news
        cursor = Cursor(
            namespace=named.service.namespace,
            service=named.service.service,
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
        return self.answer != self._done

    def take(self) -> Callable[[], None]:
        """Captures the current state, and returns a callback that marks it as processed."""
        answer, heard = self.answer, self._heard

        def done() -> None:
            self._done = answer
            applied = heard if self.changed else self._heard
            if applied is not None:
                self._reader.applied(applied)

        return done

    # ---- reader callbacks ----------------------------------------------------------------------

    async def apply(self, update: Update) -> None:
        """See `AsyncSink`."""
        if self.trouble is not None:
            _LOG.info("%s: reconnected to the cluster", self.named.text)
        self.trouble = None
        self._heard = update
        change = updated(self._view, update, self._selection)
        self._view = change.view
        if change or self.answer is None:
            everybody = self._selection.health is Health.ALL
            view = change.view
            answer = facts_of(view.instances if everybody else view.candidates)
            if answer != self.answer:
                self.answer = answer
                self._news()
        if not self.changed:
            self._reader.applied(update)

    def lost(self, error: KvError, refused: bool) -> bool:
        """See `AsyncSink`."""
        refused = refused and self.answer is None
        if self.trouble is None and not refused:
            state = (
                "no instances received yet"
                if self.answer is None
                else "keeping the last known instances"
            )
            _LOG.warning("%s: cluster unavailable, %s; retrying: %s", self.named.text, state, error)
        self.trouble = error
        if refused:
            self.refused = True
            self._news()
        return not refused
