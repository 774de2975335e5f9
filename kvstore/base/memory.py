"""The member's account of the memory that clients cause it to use.

Every API reserves from the account before it keeps anything on behalf of a client. The account is
divided into shares, so that one kind of use cannot stop another: a flood of lists does not keep a
request from being received, and leaked watchers do not block reads.

Within a share, smaller holders go first. Large reservations leave an eighth of it to modest ones,
and small ones are admitted even when it is full. A holder that cannot get its memory is rejected,
or waits for it with `kvstore.base.result_meter`. It holds nothing while it waits, so waiting cannot
deadlock.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from kvstore.errors import TOO_MANY_REQUESTS

DEFAULT_LIMIT_BYTES: Final = 1536 * 1024**2
MIN_LIMIT_BYTES: Final = 48 * 1024**2
SMALL_BYTES: Final = 64 * 1024
"""What a request or a response may hold while its share is full."""
WAITING_MAX: Final = 10_000
"""The number of reservations that may wait for one share."""

CLIENT: Final[ContextVar[str]] = ContextVar("client", default="")
"""The address of the HTTP or registry client that the current task serves."""


class Share:
    """The part of the account that is set aside for one kind of use."""

    def __init__(
        self, name: str, divisor: int, exempt_bytes: int, modest_divisor: int = 64
    ) -> None:
        """The share is the account's limit over `divisor`, and a modest holder has up to the share
        over `modest_divisor`. A holder of up to `exempt_bytes` is always admitted."""
        self.name = name
        self._divisor = divisor
        self._modest_divisor = modest_divisor
        self._exempt_bytes = exempt_bytes
        self.limit_bytes = 0
        self.large_limit_bytes = 0
        """How far large reservations may fill the share, and so the size of the largest."""
        self.modest_bytes = 0
        """The size above which a reservation is large."""
        self.used_bytes = 0
        self.rejections = 0
        self.evictions = 0
        """The number of connections and streams that were closed to reclaim their memory."""
        self.grants = 0
        """The number of reservations that were granted after waiting."""
        self.waiting: dict[Reservation, tuple[int, Callable[[], None]]] = {}
        """The size that each waiting reservation needs and its callback, in order of arrival."""
        self.set_account_limit(DEFAULT_LIMIT_BYTES)

    def set_account_limit(self, account_bytes: int) -> None:
        """Derives the share's limits from the limit of the account."""
        self.limit_bytes = account_bytes // self._divisor
        self.large_limit_bytes = self.limit_bytes - self.limit_bytes // 8
        self.modest_bytes = self.limit_bytes // self._modest_divisor

    @property
    def is_full(self) -> bool:
        """Whether only exempt holders are admitted."""
        return self.used_bytes > self.limit_bytes

    @property
    def is_overdrawn(self) -> bool:
        """Whether memory that could not be refused has taken the share well past its limit."""
        return self.used_bytes > self.limit_bytes + self.limit_bytes // 8

    @property
    def is_contended(self) -> bool:
        """Whether others lack memory, so that clients that hold it without need must give it up."""
        return bool(self.waiting) or self.used_bytes > self.large_limit_bytes

    def admits(self, held_bytes: int, more_bytes: int = 0) -> bool:
        """Returns whether a holder of `held_bytes`, which are in use, may add `more_bytes`."""
        size = held_bytes + more_bytes
        if size <= self._exempt_bytes:
            return True
        limit = self.limit_bytes if size <= self.modest_bytes else self.large_limit_bytes
        return self.used_bytes + more_bytes <= limit

    def add(self, count: int) -> None:
        """Records a change in use, whatever the limit. A decrease grants waiting reservations."""
        self.used_bytes += count
        if count < 0 and self.waiting:
            self.grant_waiting()

    def grant_waiting(self) -> None:
        """Grants reservations in order of arrival. Only modest ones may overtake a large one."""
        granted: list[Reservation] = []
        is_large_blocked = False
        for reservation, (size, _) in self.waiting.items():
            is_large = size > self.modest_bytes
            if is_large and is_large_blocked:
                continue
            if self.admits(0, size):
                reservation.charge(size)
                granted.append(reservation)
            elif is_large:
                is_large_blocked = True
            else:
                break
        self.grants += len(granted)
        for callback in [self.waiting.pop(reservation)[1] for reservation in granted]:
            callback()


class Reservation:
    """The memory that one request, response or stream holds. As a context, it is released on
    exit."""

    __slots__ = ("client", "share", "size_bytes")

    def __init__(self, share: Share, client: str = "") -> None:
        """`client` is the address of the client that causes the use, or empty for the member."""
        self.share = share
        self.client = client
        self.size_bytes = 0

    def __enter__(self) -> Reservation:
        return self

    def __exit__(self, _kind: object, _error: object, _trace: object) -> None:
        self.release()

    def try_grow(self, count: int) -> bool:
        """Reserves `count` more bytes if the share admits them and no other holder is due first."""
        share = self.share
        if share.waiting and self.size_bytes + count > share.modest_bytes:
            return False
        if not share.admits(self.size_bytes, count):
            return False
        self.charge(count)
        return True

    def resize(self, size: int) -> None:
        """Sets the size. Raises TOO_MANY_REQUESTS if the share does not admit an increase."""
        if size <= self.size_bytes:
            self.charge(size - self.size_bytes)
        elif not self.try_grow(size - self.size_bytes):
            self.share.rejections += 1
            raise TOO_MANY_REQUESTS

    def charge(self, count: int) -> None:
        """Adds memory that cannot be refused because it exists already, or returns some."""
        self.size_bytes += count
        self.share.add(count)

    def request(self, size: int, granted: Callable[[], None]) -> None:
        """Releases what is held, and calls `granted` once `size` bytes are reserved.

        `size` must not exceed `Share.large_limit_bytes`, and `granted` must only schedule work.
        Raises TOO_MANY_REQUESTS if too many are waiting.
        """
        self.release()
        share = self.share
        if len(share.waiting) >= WAITING_MAX:
            share.rejections += 1
            raise TOO_MANY_REQUESTS
        share.waiting[self] = size, granted
        share.grant_waiting()

    def release(self) -> None:
        """Returns all memory, or stops waiting for it. Idempotent."""
        if self.size_bytes:
            self.charge(-self.size_bytes)
        elif self.share.waiting.pop(self, None) is not None:
            self.share.grant_waiting()


class MemoryAccount:
    """The shares of one member."""

    def __init__(self) -> None:
        self.requests = Share("requests", 6, SMALL_BYTES)
        """Requests that are being received or parsed."""
        self.responses = Share("responses", 2, SMALL_BYTES)
        """Results that are being built, and responses that have not left the member."""
        self.events = Share("events", 6, 0)
        """Events that are queued for watchers."""
        self.state = Share("state", 6, 0, modest_divisor=1024)
        """What clients leave on the member until they disconnect, such as watchers and streams."""
        self.shares = [self.requests, self.responses, self.events, self.state]

    def set_limit(self, limit_bytes: int) -> None:
        """Sets the total of the shares."""
        for share in self.shares:
            share.set_account_limit(limit_bytes)


MEMORY: Final = MemoryAccount()
"""The account of this process. Memory belongs to the process, which runs one member."""
