"""Handlers for `/v1/event/`: broadcasts user events and retains the most recent ones.

The index of an event list is derived from the ID of its last event. Clients compute the same value
for each event to skip those they have seen. If the index decreases, they reset and report every
event again, so IDs are generated to yield increasing indexes.
"""

from __future__ import annotations

import asyncio
import json
import re
from base64 import b64encode
from functools import partial
from http import HTTPStatus
from random import getrandbits
from typing import Any, Final
from uuid import UUID

from kvstore.doors.consul import limits
from kvstore.doors.consul.key_changes import Changes, Made
from kvstore.doors.consul.lookups import written
from kvstore.doors.consul.request import Ask
from kvstore.doors.consul.response import Answer
from kvstore.doors.consul.storage import Leases, read_ranges, readable, write
from kvstore.doors.grpc.keys import deleting, putting
from kvstore.doors.http.door import Refusal
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.http.turns import in_turns
from kvstore.model.consul_keys import EVENTS, prefix_end
from kvstore.pb.rpc_pb2 import RangeRequest, TxnRequest

__all__ = ("Events",)

_FILTERS: Final = {"node": "NodeFilter", "service": "ServiceFilter", "tag": "TagFilter"}
_EVERYWHERE: Final = ((EVENTS, prefix_end(EVENTS)),)


class Events:
    """Endpoints under `/v1/event/`."""

    def __init__(self, surroundings: Surroundings, changes: Changes, leases: Leases) -> None:
        self._node = surroundings.node
        self._callers = surroundings.callers
        self._changes = changes
        self._leases = leases
        self.routes = {
            ("PUT", "event/fire/"): self.fire,
            ("GET", "event/list"): self.list,
        }

    async def fire(self, ask: Ask) -> Answer:
        """Stores a new event and evicts the oldest ones beyond the limit."""
        ask.named("name")
        payload = await ask.body(limits.EVENT_BYTES_MAX)
        revision, (kept,) = await read_ranges(self._node, [_oldest_first(keys_only=True)])
        event: dict[str, Any] = {
            "ID": _new_id(revision),
            "Name": ask.name,
            "Payload": b64encode(payload).decode() or None,
            **{field: _pattern(ask, name) for name, field in _FILTERS.items()},
            "Version": 1,
            "LTime": 0,
        }
        value = json.dumps(event).encode()
        writes = [deleting(kv.key) for kv in kept.kvs[: 1 - limits.EVENTS_MAX]]
        async with self._leases.granted(limits.EVENT_TTL_S) as lease:
            writes.append(putting(EVENTS + event["ID"].encode(), value, lease))
            await write(self._node, TxnRequest(success=writes))
        return Answer(event)

    async def list(self, ask: Ask) -> Answer:
        """Lists recent events, oldest first. If the client has seen the latest, blocks until a new
        event or the timeout."""
        loop = asyncio.get_running_loop()
        end = loop.time() + ask.wait_s
        while True:
            make = partial(self._read, ask)
            revision, answer = await self._changes.shared(ask, _EVERYWHERE, make)
            left_s = end - loop.time()
            if answer.index != ask.index or left_s <= 0:
                return answer
            if not await self._changes.after(revision, _EVERYWHERE, left_s):
                return answer

    async def _read(self, ask: Ask) -> Made:
        name = ask.text("name")
        revision, (answer,) = await read_ranges(self._node, [_oldest_first()])
        told = []
        async for kv in in_turns(readable(self._callers.rights(), answer.kvs)):
            event = _stored(kv.value)
            if event and name in ("", event["Name"]):
                told.append({**event, "LTime": kv.create_revision})
        index = _index_of(told[-1]["ID"]) if told else 1
        return revision, Answer(body=await written(told, pretty=ask.has("pretty")), index=index)


_HALF: Final = 64
_CHANCE: Final = 20
"""Number of random bits that distinguish events fired at the same revision."""


def _new_id(revision: int) -> str:
    """Returns a UUID whose index exceeds that of every event up to `revision`."""
    index = (revision + 1 << _CHANCE) + getrandbits(_CHANCE)
    # No index reaches the top two bits, so both halves start with the UUID variant bits. The 4 is
    # the version number of a random UUID.
    first = 0b10 << _HALF - 2 | getrandbits(_HALF - 2) & ~0xF000 | 0x4000
    return str(UUID(int=first << _HALF | first ^ index))


def _index_of(id_: str) -> int:
    """Returns the XOR of the two halves of an event ID, as Consul clients compute it."""
    number = UUID(id_).int
    return number >> _HALF ^ number & (1 << _HALF) - 1


def _stored(value: bytes) -> dict[str, Any]:
    """Parses a stored event. Returns an empty dict for an invalid value."""
    try:
        told = json.loads(value)
        UUID(told["ID"])
    except (ValueError, RecursionError, LookupError, TypeError, AttributeError):
        return {}
    return told if isinstance(told, dict) and "Name" in told else {}


def _oldest_first(**fields: Any) -> RangeRequest:
    return RangeRequest(
        key=EVENTS,
        range_end=prefix_end(EVENTS),
        sort_order=RangeRequest.ASCEND,
        sort_target=RangeRequest.CREATE,
        **fields,
    )


def _pattern(ask: Ask, name: str) -> str:
    text = ask.text(name)
    try:
        re.compile(text)
    except re.error as error:
        raise Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, f"Invalid {name} filter: {error}") from None
    return text
