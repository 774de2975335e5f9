"""Filters, formats and queues audit events, and accounts for those that it must drop."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from json.encoder import encode_basestring_ascii
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.base.audit_events import CHANGE, DENIED, FAILED, ITEMS_MAX, LOGIN, Actor, Fields
from kvstore.base.metrics import by_label
from kvstore.base.timestamps import rfc3339
from kvstore.extensions.audit.file import AuditFile
from kvstore.extensions.audit.flags import AuditSettings
from kvstore.model.names import SERVICES_PREFIX

_LOG = logging.getLogger(__name__)
DENIALS_PER_SECOND: Final = 100
"""Per API. Anyone can cause denials, and a flood must not displace the record of changes."""
_BUFFER_BYTES: Final = 16 << 20
_HEADS_MAX: Final = 1024
_GAP_INTERVAL_S: Final = 1.0
_STOP_TIMEOUT_S: Final = 2.0
_BUFFER_FULL: Final = "buffer_full"
_DENIAL_RATE: Final = "denial_rate"


class AuditLog(Collector):
    """The audit log of one member. Used only on the event loop."""

    def __init__(
        self, settings: AuditSettings, member: str, buffer_bytes: int = _BUFFER_BYTES
    ) -> None:
        """Raises OSError if the file cannot be opened."""
        self._writer = AuditWriter(AuditFile(settings))
        self._member = member
        self.kinds = settings.kinds
        prefixes = settings.include_prefixes, settings.exclude_prefixes
        self.filter = PrefixFilter(*prefixes) if any(prefixes) else None
        self._buffer_bytes = buffer_bytes
        self._queued_bytes = 0
        self._heads: dict[tuple[str, Actor, str, str], str] = {}
        """The encoded start of recent lines, because clients repeat their operations."""
        self._denials: Counter[str] = Counter()
        self._denials_second = 0
        self._dropped = dict.fromkeys((_BUFFER_FULL, _DENIAL_RATE), 0)
        self._gaps: dict[str, Fields] = {}
        """The dropped events that no line reports yet, by reason."""
        self._gap_timer: asyncio.TimerHandle | None = None
        self.flush: Callable[[], None] = lambda: None
        """Appends the events that a producer holds for batching, to keep the lines in order."""
        self._mark("start", {})

    def record(
        self,
        kind: str,
        actor: Actor,
        operation: str,
        result: str,
        fields: Fields,
        *,
        anonymous: bool = False,
    ) -> None:
        """Records an event, unless a filter omits it. Never blocks.

        `anonymous` is true if authentication is enabled and the client has no user. Anyone can
        cause such failures, so they count toward the rate limit for denials.
        """
        self.flush()
        if result == DENIED:
            kind = LOGIN if kind == LOGIN else DENIED
            is_selected = kind in self.kinds or DENIED in self.kinds
            if not is_selected or not self._admit_denial(actor[0]):
                return
        elif kind not in self.kinds or (
            self.filter is not None and kind == CHANGE and not self.filter.matches(fields)
        ):
            return
        if anonymous and result == FAILED and not self._admit_denial(actor[0]):
            return
        self.append([self.head(kind, actor, operation, result) + encode_fields(fields)])

    def append(self, events: list[str]) -> None:
        """Queues events that have passed the filters, each a `head` and its encoded fields."""
        if self._queued_bytes - self._writer.written_bytes >= self._buffer_bytes:
            self._drop(_BUFFER_FULL, len(events))
        else:
            start = f'{{"time":"{_now()}"'
            separator = "}\n" + start
            lines = f"{start}{separator.join(events)}}}\n"
            self._queued_bytes += len(lines)
            self._writer.lines.append(lines)

    def close(self) -> None:
        """Writes the remaining events and a `stop` line. Blocks for a limited time."""
        self.flush()
        if self._gap_timer is not None:
            self._gap_timer.cancel()
        self._mark_gaps()
        self._mark("stop", {})
        if lost := self._writer.stop(_STOP_TIMEOUT_S):
            _LOG.error("%d lines could not be written to the audit log before shutdown", lost)

    def collect(self) -> Iterator[Metric]:
        """Yields the Prometheus metrics."""
        writer = self._writer
        yield CounterMetricFamily(
            "kvstore_audit_lines", "Lines written to the audit log.", writer.written_lines
        )
        yield CounterMetricFamily(
            "kvstore_audit_write_errors", "Failed attempts to write the audit log.", writer.errors
        )
        yield GaugeMetricFamily(
            "kvstore_audit_buffer_bytes",
            "Size of the audit events that have not been written yet.",
            self._queued_bytes - writer.written_bytes,
        )
        yield by_label(
            CounterMetricFamily,
            "kvstore_audit_dropped_events",
            "Audit events that were dropped.",
            "reason",
            self._dropped,
        )

    def head(self, kind: str, actor: Actor, operation: str, result: str) -> str:
        """Encodes the fields that every event has."""
        if head := self._heads.get((kind, actor, operation, result)):
            return head
        api, peer, user, method = actor
        head = encode_fields(
            {
                "member": self._member,
                "kind": kind,
                "api": api,
                "source": peer.removeprefix("ipv4:").removeprefix("ipv6:"),
                "user": user,
                "auth": method,
                "operation": operation,
                "result": result,
            }
        )
        if len(self._heads) >= _HEADS_MAX:
            self._heads.clear()
        self._heads[kind, actor, operation, result] = head
        return head

    def _admit_denial(self, api: str) -> bool:
        second = int(time.monotonic())
        if second != self._denials_second:
            self._denials_second = second
            self._denials.clear()
        self._denials[api] += 1
        if self._denials[api] <= DENIALS_PER_SECOND:
            return True
        self._drop(_DENIAL_RATE)
        return False

    def _drop(self, reason: str, count: int = 1) -> None:
        self._dropped[reason] += count
        gap = self._gaps.get(reason)
        if gap is None:
            gap = self._gaps[reason] = {"reason": reason, "dropped": 0, "from": _now()}
            if reason == _BUFFER_FULL:
                _LOG.error("dropping audit events, because the audit log's disk is slow or full")
        gap["dropped"] += count
        gap["until"] = _now()
        if self._gap_timer is None:
            self._schedule_gaps()

    def _schedule_gaps(self) -> None:
        self._gap_timer = asyncio.get_running_loop().call_later(_GAP_INTERVAL_S, self._on_gap_timer)

    def _on_gap_timer(self) -> None:
        self._gap_timer = None
        if self._queued_bytes - self._writer.written_bytes < self._buffer_bytes:
            self._mark_gaps()
        else:
            self._schedule_gaps()

    def _mark_gaps(self) -> None:
        for gap in self._gaps.values():
            self._mark("gap", gap)
        self._gaps.clear()

    def _mark(self, kind: str, fields: Fields) -> None:
        """Queues a line about the log itself. Filters and the buffer limit do not apply."""
        members = encode_fields({"time": _now(), "member": self._member, "kind": kind} | fields)
        line = f"{{{members[1:]}}}\n"
        self._queued_bytes += len(line)
        self._writer.lines.append(line)


def _now() -> str:
    return rfc3339(time.time_ns() // 1_000_000)


# ---- prefixes -----------------------------------------------------------------------------------
# Selects audit events by the keys that they concern.


_NO_END = b"\x00"
"""The range end that means all following keys."""


class PrefixFilter:
    """Omits an event only if all of its keys are excluded or not included."""

    def __init__(self, include: tuple[bytes, ...], exclude: tuple[bytes, ...]) -> None:
        self._include = include
        self._exclude = exclude

    def matches(self, fields: Fields) -> bool:
        """Returns whether to record an event. One that names no key is always recorded."""
        ranges = list(_ranges(fields))
        return not ranges or any(self.matches_range(key, end) for key, end in ranges)

    def matches_range(self, key: bytes, end: bytes) -> bool:
        """Returns whether to record a change to a range, or to one key if `end` is empty."""
        for prefix in self._exclude:
            if key.startswith(prefix) and (not end or _NO_END != end <= _end_of(prefix)):
                return False
        return not self._include or any(
            key.startswith(prefix) or (key < prefix and (end == _NO_END or prefix < end))
            for prefix in self._include
        )


def _ranges(fields: Fields) -> Iterator[tuple[bytes, bytes]]:
    """Yields the key and range end of everything that an event names."""
    if "permission" in fields or "role" in fields:
        return  # a change to a role, not to the keys that it covers
    if "node" in fields:
        return  # a Consul node changes too, whichever service is registered with it
    if "key" in fields:
        key = fields["key"]
        yield key, _end_of(key) if fields.get("prefix") else fields.get("range_end", b"")
    elif "service" in fields:
        name = f"{fields.get('namespace', 'default')}/{fields['service']}/"
        key = SERVICES_PREFIX + (name + fields.get("instance", "")).encode(errors="replace")
        yield key, b"" if "instance" in fields else _end_of(key)
    for each in fields.get("changes", ()):
        # A change without a key, such as one to a Consul node, can never be ruled out.
        yield from list(_ranges(each)) or [(b"", _NO_END)]


def _end_of(prefix: bytes) -> bytes:
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else _NO_END


# ---- writer -------------------------------------------------------------------------------------
# The thread that writes the audit log, so that requests never wait for its disk.


_WRITE_INTERVAL_S: Final = 0.25
_SYNC_INTERVAL_S: Final = 1.0
_BATCH_BYTES: Final = 256 << 10


class AuditWriter:
    """Writes queued lines in batches, and retries until the file accepts them.

    Each counter is modified by only one thread, so no lock is needed.
    """

    def __init__(self, file: AuditFile) -> None:
        self._file = file
        self.lines: deque[str] = deque()
        """The queue, with one or more ASCII lines per item. The producer limits its size."""
        self.written_lines = 0
        self.written_bytes = 0
        self.errors = 0
        self._batch = b""
        """The lines that the file holds for a retry."""
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="audit-writer", daemon=True)
        self._thread.start()

    def stop(self, timeout_s: float) -> int:
        """Writes the remaining lines, and returns the number that could not be written in time."""
        self._stopping.set()
        self._thread.join(timeout_s)
        return sum(each.count("\n") for each in self.lines.copy()) + self._batch.count(b"\n")

    def _run(self) -> None:
        synced_lines, synced_at = 0, time.monotonic()
        failing = stopping = False
        while not stopping:
            stopping = self._stopping.wait(_WRITE_INTERVAL_S)
            try:
                self._write()
                due = stopping or time.monotonic() - synced_at >= _SYNC_INTERVAL_S
                if due and synced_lines != self.written_lines:
                    self._file.sync()
                    synced_lines, synced_at = self.written_lines, time.monotonic()
            except OSError as error:
                self.errors += 1
                if not failing:
                    _LOG.error("cannot write the audit log, retrying: %s", error)
                failing = True
            else:
                if failing:
                    _LOG.info("the audit log is writable again")
                failing = False
        self._file.close()

    def _write(self) -> None:
        """Writes the lines that are queued now."""
        remaining = len(self.lines)
        while remaining or self._batch:
            if self._batch:
                self._file.append(b"")
            else:
                chunks, size = [], 0
                while remaining and size < _BATCH_BYTES:
                    chunks.append(self.lines.popleft())
                    size += len(chunks[-1])
                    remaining -= 1
                self._batch = "".join(chunks).encode()
                self._file.append(self._batch)
            self.written_bytes += len(self._batch)
            self.written_lines += self._batch.count(b"\n")
            self._batch = b""


# ---- encoding -----------------------------------------------------------------------------------


_TEXT_MAX: Final = 2048


def encode_fields(fields: Fields) -> str:
    """Returns the fields as JSON members in ASCII, each with a leading comma."""
    text = ""
    for name, value in fields.items():
        if type(value) is int:
            text += f',"{name}":{value}'
        elif type(value) is list and len(value) > ITEMS_MAX:
            omitted = len(value) - ITEMS_MAX
            text += f',"{name}":{_encode(value[:ITEMS_MAX])},"{name}_omitted":{omitted}'
        else:
            text += f',"{name}":{_encode(value)}'
    return text


def encode_key(key: bytes) -> str:
    """Returns a key as a JSON string. Bytes that are not UTF-8 become escape sequences."""
    if len(key) > _TEXT_MAX:
        key = key[:_TEXT_MAX] + "…".encode()
    return encode_basestring_ascii(key.decode("utf-8", "backslashreplace"))


def encode_keys(keys: Sequence[bytes]) -> Iterable[str]:
    """Like `encode_key` for each key, but faster for typical keys."""
    if max(map(len, keys)) <= _TEXT_MAX and b"".join(keys).isascii():
        return map(encode_basestring_ascii, map(bytes.decode, keys))
    return map(encode_key, keys)


def _encode(value: Any) -> str:
    if type(value) is bytes:
        return encode_key(value)
    if isinstance(value, str):
        return encode_basestring_ascii(
            value if len(value) <= _TEXT_MAX else value[:_TEXT_MAX] + "…"
        )
    if isinstance(value, list):
        return f"[{','.join(map(_encode, value))}]"
    if isinstance(value, dict):
        return f"{{{encode_fields(value)[1:]}}}"
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(int(value))
