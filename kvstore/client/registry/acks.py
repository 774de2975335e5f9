"""Acknowledges the updates of a registry watch, for both clients."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import grpc

from kvstore.client.call import Unary
from kvstore.client.errors import KvError
from kvstore.client.recipes.steps import RecipeGenerator
from kvstore.client.registry import operations
from kvstore.client.registry.limits import ACK_TIMEOUT_S
from kvstore.client.registry.results import Update
from kvstore.client.registry.stream import Position

__all__ = ("AckSender",)

logger = logging.getLogger("kvstore.client")


class AckSender:
    """Sends acknowledgments without blocking. While one is in flight, only the latest is queued."""

    def __init__(self, connection: Any, cursor: Position) -> None:
        """`connection` is a `Connection` or an `AsyncConnection`."""
        self._connection = connection
        self._cursor = cursor
        self._lock = threading.Lock()
        self._in_flight = False
        self._next: Update | None = None

    def applied(self, update: Update) -> None:
        """Queues the acknowledgment of `update`."""
        if not self._cursor.subscriber:
            return
        with self._lock:
            self._next = update
            if self._in_flight:
                return
            self._in_flight = True
        self._send()

    def _send(self) -> None:
        with self._lock:
            update, self._next = self._next, None
            if update is None:
                self._in_flight = False
                return
        cursor, connection = self._cursor, self._connection
        call = operations.ack(
            cursor.subscriber,
            cursor.service,
            update.revision,
            namespace=cursor.namespace,
            timeout=ACK_TIMEOUT_S,
            # Use the member that sent the update, because each tracks only its own subscribers.
            endpoint=update.endpoint,
        )
        endpoint = connection.endpoint(update.endpoint)
        sent_metadata = connection.login.metadata or ()

        def on_response(response: Any) -> None:
            if isinstance(response, grpc.RpcError):
                response = connection.failure(response, endpoint)
            if isinstance(response, KvError):
                # The stream will fail too, and its replacement resends what was not acknowledged.
                logger.debug("acknowledgment failed: %s", response)
                if connection.login.handle_stale_token(response, sent_metadata):
                    self._retry(call)
                    return
            self._send()

        with self._starting_call():
            connection.send_nowait(call, endpoint, ACK_TIMEOUT_S, sent_metadata, on_response)

    def _retry(self, call: Unary[Any]) -> None:
        """Resends an acknowledgment with a new token. The stream outlives an expired token."""

        def resend() -> RecipeGenerator[None]:
            try:
                yield call
            except KvError as error:
                logger.debug("acknowledgment failed: %s", error)
            self._send()

        with self._starting_call():
            self._connection.spawn(lambda: self._connection.run(resend()), "kvstore-registry-ack")

    @contextmanager
    def _starting_call(self) -> Iterator[None]:
        """Handles a failure to start a call, as when the client is closed or out of threads."""
        try:
            yield
        except KvError as error:
            logger.debug("cannot send acknowledgment: %s", error)
            with self._lock:
                self._in_flight = False
