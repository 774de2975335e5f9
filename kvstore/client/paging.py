"""The size of the pages in which a range is read."""

from __future__ import annotations

from kvstore.client.errors import KvError

__all__ = ("smaller_page",)

_TOO_LARGE = "kvstore: result is too large"
_DIVISOR = 10


def smaller_page(limit: int, error: KvError) -> int:
    """Returns the limit with which to retry a page that failed with `error`.

    Raises `error`, unless the page has too many keys for the member's memory.
    """
    if limit == 1 or not error.message.startswith(_TOO_LARGE):
        raise error
    return max(limit // _DIVISOR, 1)
