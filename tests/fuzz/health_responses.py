"""Fuzz target for responses to gRPC health checks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.model.checks.grpc_health import GrpcStatusError, NotGrpcError
from tests.fuzz.registry import Feed, Target
from tests.unit.model.checks.test_probes_over_tls import RESPONSES, check_response

__all__ = ("TARGETS",)


@contextmanager
def _opened() -> Iterator[Feed]:
    with asyncio.Runner() as runner:

        def feed(data: bytes) -> None:
            runner.run(check_response(data))

        yield feed


TARGETS = (
    Target(
        "gRPC health check response",
        _opened,
        (NotGrpcError, GrpcStatusError),
        lambda: [answer for answer, _ in RESPONSES],
        (b"\0\0\0\4\1\0\0\0\0", b"grpc-status", b"\x88", b"\0\0\0\0\2\x08\1"),
    ),
)
