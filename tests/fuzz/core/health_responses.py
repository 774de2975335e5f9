"""Fuzz targets for responses to health checks, and for the URLs of Consul checks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.extensions.consul.model.checks import check_from_consul
from kvstore.model.checks.grpc_health import GrpcStatusError, NotGrpcError
from kvstore.model.checks.limits import OUTPUT_BYTES_MAX
from kvstore.model.checks.probes import decode_body
from kvstore.model.checks.spec import BadCheckError
from tests.fuzz.registry import Feed, Target, stateless
from tests.support.event_loops import SimulatedLoop
from tests.unit.extensions.consul.checks.test_conversion import BODIES
from tests.unit.model.checks.test_probes_over_tls import RESPONSES, check_response

__all__ = ("TARGETS",)


@contextmanager
def _opened() -> Iterator[Feed]:
    with asyncio.Runner(loop_factory=SimulatedLoop) as runner:

        def feed(data: bytes) -> None:
            runner.run(check_response(data))

        yield feed


def _body(data: bytes) -> None:
    encoding, charset, body = (*data.split(b"\n", 2), b"", b"")[:3]
    text = decode_body(body, encoding.decode("latin-1"), charset.decode("latin-1"))
    assert len(text.encode()) <= OUTPUT_BYTES_MAX


def _url(data: bytes) -> None:
    check_from_consul({"HTTP": data.decode(errors="replace") or "/", "Interval": 1.0}, "c")


TARGETS = (
    Target(
        "HTTP health check body",
        stateless(_body),
        (),
        lambda: [f"{each[1]}\n{each[2]}\n".encode() + each[0] for each in BODIES.values()],
        (b"utf-7", b"hex", b"undefined", b"shift_jis"),
        rejects=False,
    ),
    Target(
        "Consul check URL",
        stateless(_url),
        (BadCheckError,),
        lambda: [b"http://u:p%40@h:80/a b?c#d", b"https://[10.0.0.1]:1/", b"http://:80/"],
        (b"@", b"[::]", b"0.0.0.0", b"//"),
    ),
    Target(
        "gRPC health check response",
        _opened,
        (NotGrpcError, GrpcStatusError),
        lambda: [answer for answer, _ in RESPONSES],
        (b"\0\0\0\4\1\0\0\0\0", b"grpc-status", b"\x88", b"\0\0\0\0\2\x08\1"),
    ),
)
