"""The sampling decision, and the record of a sampled request.

This code runs on the event loop, so it only reads clocks. The exporter builds the spans.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from random import random
from typing import Final, Protocol

from kvstore.extensions.tracing.flags import MILLION
from kvstore.store.member.stages import Stage

MAX_STAGES: Final = 128
"""The maximum number of stage spans per request. A blocking request can read many times."""
_MAX_HEADER_CHARS: Final = 512
_TRACEPARENT: Final = re.compile(
    r"(?!ff)([0-9a-f]{2})-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]([0-9a-f])(-.*)?"
)


class Sink(Protocol):
    """Receives finished work. Its methods never block."""

    def admit(self) -> bool:
        """Returns whether there is capacity for another request, and counts it if not."""

    def put(self, request: RequestTrace, stage: Stage | None) -> None:
        """Takes a finished request, or a stage that ended after its request."""


def sampled_flag(traceparent: object) -> bool | None:
    """Returns the sampled flag of a W3C `traceparent` header, or None if the header is invalid."""
    if not isinstance(traceparent, str) or len(traceparent) > _MAX_HEADER_CHARS:
        return None
    match = _TRACEPARENT.fullmatch(traceparent)
    if match is None or (match[1] == "00" and match[3] is not None):
        return None
    return match[2] in "13579bdf"


class RequestTrace:
    """A sampled request. Its attributes never come from the request's body or credentials."""

    def __init__(self, sink: Sink, parent: dict[str, str]) -> None:
        self._sink = sink
        self.parent = parent
        """The caller's trace context headers, if any."""
        self.name = ""
        self.attributes: dict[str, int | str] = {}
        self.stages: list[Stage] = []
        self.failed = False
        self.span_context: object = None
        """Set by the exporter, as the parent of late stages."""
        self._stage_count = 0
        self._began_unix_ns = time.time_ns()
        self.began = time.perf_counter()
        self.ended = 0.0

    def unix_ns(self, moment: float) -> int:
        """Converts a `perf_counter` time, so that a wall clock step cannot distort durations."""
        return self._began_unix_ns + int((moment - self.began) * 1e9)

    def add(self, stage: Stage) -> None:
        self._stage_count += 1
        if self._stage_count > MAX_STAGES:
            return
        if self.ended:
            self._sink.put(self, stage)
        else:
            self.stages.append(stage)

    def finish(self, name: str, attributes: dict[str, int | str], *, failed: bool) -> None:
        """Ends the request's span. Later calls are ignored."""
        if not self.ended:
            self.ended = time.perf_counter()
            self.name, self.attributes, self.failed = name, attributes, failed
            self._sink.put(self, None)


class Sampler:
    """Parent-based sampling, as in etcd: the caller's decision if it made one, otherwise a rate."""

    def __init__(self, rate_per_million: int, sink: Sink) -> None:
        self.probability = rate_per_million / MILLION
        self._sink = sink

    def sample(self, headers: Mapping[str, str | bytes], prefix: str = "") -> RequestTrace | None:
        """Starts a trace if the request is sampled. `prefix` precedes the header names."""
        traceparent = headers.get(prefix + "traceparent")
        sampled = None if traceparent is None else sampled_flag(traceparent)
        if sampled is None:
            return self._start({}) if random() < self.probability else None
        if not sampled:
            return None
        parent = {"traceparent": str(traceparent)}
        state = headers.get(prefix + "tracestate")
        if isinstance(state, str) and len(state) <= _MAX_HEADER_CHARS:
            parent["tracestate"] = state
        return self._start(parent)

    def _start(self, parent: dict[str, str]) -> RequestTrace | None:
        return RequestTrace(self._sink, parent) if self._sink.admit() else None
