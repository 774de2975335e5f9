"""The enumerations of requests and results. `kvstore.client.values` re-exports them."""

from __future__ import annotations

from enum import IntEnum

__all__ = ("AlarmType", "EventType", "SortOrder", "SortTarget", "WatchFilter")


class SortOrder(IntEnum):
    """The sort direction of a range request."""

    NONE = 0
    ASCEND = 1
    DESCEND = 2


class SortTarget(IntEnum):
    """The field that a range request sorts by."""

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class EventType(IntEnum):
    """The type of a watch event."""

    PUT = 0
    DELETE = 1


class WatchFilter(IntEnum):
    """An event type that a watch omits."""

    NO_PUT = 0
    NO_DELETE = 1


class AlarmType(IntEnum):
    """A condition that makes the cluster reject writes. In requests, NONE matches all types."""

    NONE = 0
    NOSPACE = 1
    CORRUPT = 2
    UNKNOWN = -1
    """A type from a newer server that this client does not recognize."""

    @classmethod
    def _missing_(cls, value: object) -> AlarmType:
        return cls.UNKNOWN
