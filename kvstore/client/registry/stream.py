"""Tracks the position of a registry watch, so that it can resume after a failure. Does no I/O.

If a member is behind the watch, the watch fails over instead of going back. If the entire cluster
is behind, it was restored from a backup, and the watch restarts from a snapshot
(`check_for_restore`). It also restarts if that check is unavailable and all members are repeatedly
behind.
"""

from __future__ import annotations

import logging
from typing import Any, Protocol

from kvstore.client import operations as kv
from kvstore.client.call import Method
from kvstore.client.errors import DeadlineError, KvError, TooManyRequestsError, UnavailableError
from kvstore.client.recipes.steps import RecipeGenerator
from kvstore.client.registry import convert, operations
from kvstore.client.registry.limits import BEHIND_ROUNDS
from kvstore.client.registry.results import Update
from kvstore.client.registry.values import Selection
from kvstore.client.values import RangeResult
from kvstore.errors import Code
from kvstore.pb import registry_pb2 as pb

__all__ = ("Cursor", "Position", "is_transient")

logger = logging.getLogger("kvstore.client")

_TRANSIENT_CODES = frozenset(
    {Code.UNAVAILABLE, Code.CANCELLED, Code.INTERNAL, Code.UNKNOWN, Code.ABORTED}
)
"""Status codes of member or network failures. Any other code is a rejection of the request."""


def is_transient(error: KvError) -> bool:
    """Returns whether a stream error is transient, so that a new stream may succeed."""
    return error.code in _TRANSIENT_CODES or isinstance(
        error, (UnavailableError, DeadlineError, TooManyRequestsError)
    )


class Position(Protocol):
    """The interface through which a reader opens and resumes a stream."""

    @property
    def method(self) -> Method:
        """The streaming gRPC method."""

    @property
    def namespace(self) -> str:
        """The namespace of the service."""

    @property
    def service(self) -> str:
        """The name of the watched service."""

    @property
    def subscriber(self) -> str:
        """The ID under which updates are acknowledged, or empty to send no acknowledgments."""

    @property
    def revision(self) -> int:
        """The revision up to which updates have been received."""

    def check_for_restore(self, endpoint: str) -> RecipeGenerator[None]:
        """Checks for a restore from backup before a stream resumes at `endpoint`."""

    def request(self) -> Any:
        """Returns the request that opens the next stream."""

    def feed(self, message: Any, endpoint: str) -> Any:
        """Converts a response to an update. Raises UnavailableError to force a failover."""

    def failed(self, error: KvError, endpoints: int) -> bool:
        """Returns whether the stream's error is transient, rather than a rejection."""


class Cursor:
    """The position of a registry watch, preserved across reconnections."""

    method = operations.WATCH

    def __init__(
        self,
        *,
        namespace: str,
        service: str,
        selection: Selection,
        subscriber: str,
        after_revision: int = 0,
    ) -> None:
        self.namespace = namespace
        self.service = service
        self.subscriber = subscriber
        self.revision = after_revision
        """The revision up to which updates have been received."""
        self._selection = selection
        self._cluster_id = 0
        self._behind = 0

    def check_for_restore(self, endpoint: str) -> RecipeGenerator[None]:
        """Resets the position if the cluster's revision is lower than the watch's.

        A single member may just be lagging, so a low revision at `endpoint` is confirmed with a
        linearizable read. Raises UnavailableError or DeadlineError if there is no response.
        """
        try:
            for target in (endpoint, ""):
                result: RangeResult = yield kv.range(
                    b"\0", count_only=True, serializable=bool(target), endpoint=target
                )
                if result.header.revision >= self.revision:
                    return
        except UnavailableError, DeadlineError:
            raise
        except KvError:
            return  # The user may lack permission for this read.
        logger.warning(
            "registry watch of %s: cluster revision went back to %d from %d; "
            "it was restored from a backup",
            self.service,
            result.header.revision,
            self.revision,
        )
        self.revision = 0

    def request(self) -> Any:
        """Returns the request that opens the next stream."""
        return pb.WatchRequest(
            service=convert.service_name_to_pb(self.namespace, self.service),
            selection=convert.selection_to_pb(self._selection),
            after_revision=self.revision,
            subscriber_id=self.subscriber,
        )

    def feed(self, message: Any, endpoint: str) -> Update:
        """Converts a response to an update. Raises UnavailableError to force a failover."""
        update = convert.update(message, endpoint)
        cluster_id = update.header.cluster_id
        if self._cluster_id not in (0, cluster_id):
            if not update.is_snapshot:
                self.revision = 0
                raise UnavailableError(
                    "the endpoint now belongs to another cluster", endpoint=endpoint
                )
        elif update.revision < self.revision:
            raise self._member_behind(endpoint, f"its revision is {update.revision}")
        self._cluster_id = cluster_id
        self.revision = update.revision
        self._behind = 0
        return update

    def failed(self, error: KvError, endpoints: int) -> bool:
        """Returns whether the stream's error is transient, rather than a rejection."""
        if error.code is Code.OUT_OF_RANGE:
            self._member_behind(error.endpoint, error.message)
        if self._behind >= BEHIND_ROUNDS * endpoints:
            self.revision = 0
            self._behind = 0
        return error.code is Code.OUT_OF_RANGE or is_transient(error)

    def _member_behind(self, endpoint: str, detail: str) -> UnavailableError:
        self._behind += 1
        return UnavailableError(
            f"member is behind this watch's revision {self.revision}: {detail}", endpoint=endpoint
        )
