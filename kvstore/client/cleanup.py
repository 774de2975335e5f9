"""Keeps cleanup errors from hiding the exception raised by a `with` block."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.client.errors import ClientClosedError, KvError

__all__ = ("preserve_error",)

logger = logging.getLogger("kvstore.client")


@contextmanager
def preserve_error(failure: object) -> Iterator[None]:
    """Wraps cleanup code, logging its KvError instead of raising it if `failure` is set.

    An outage often makes both the block and the cleanup fail. Only the block's exception shows
    whether its last write was applied.
    """
    try:
        yield
    except KvError as error:
        if failure is None:
            raise
        # A closed client, or one inherited through a fork, has nothing left to clean up.
        level = logging.DEBUG if isinstance(error, ClientClosedError) else logging.WARNING
        logger.log(level, "cleanup after %r also failed: %s", failure, error)
