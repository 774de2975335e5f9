"""A sample shop with an hour of service history, for web UI tests and screenshots.

The members are real and run in this process. Their wall clock is patched, so that events generated
within a second appear spread over an hour.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from kvstore.base.timestamps import rfc3339
from kvstore.extensions.mesh.traffic_stats import (
    Callee,
    RequestStats,
    TrafficReport,
    report_key,
    write_report,
)
from kvstore.model.instances import Instance, Status
from kvstore.model.names import InstanceName
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.registry.registry import Registry
from kvstore.store.member.host import OsHost
from kvstore.store.statemachine import CommandKind

__all__ = ("SERVICES", "WallClock", "open_shop", "wall_clock", "write_traffic_reports")

_NAMES = """
accounts basket billing catalog checkout coupons delivery fraud frontend images invoices ledger mail
notifications orders payment prices recommendations reports returns reviews search sessions stock
suppliers tax tickets translations warehouse wishlist
"""
SERVICES = tuple(_NAMES.split())
_TTL_S = 86_400
"""A long TTL, because the sample instances send no heartbeats."""


class WallClock:
    """The members' simulated wall clock."""

    def __init__(self) -> None:
        self.minutes_ago = 0.0

    def read(self) -> float:
        return time.time() - 60 * self.minutes_ago


@contextmanager
def wall_clock() -> Iterator[WallClock]:
    """Patches the wall clock of all members for the duration of the block."""
    clock = WallClock()
    with patch.object(OsHost, "wall_s", lambda _: clock.read()):
        yield clock


def _instances(service: str, at: int) -> list[Instance]:
    count = {"payment": 10, "mail": 2}.get(service, 2 + (at * 7) % 9)
    return [
        Instance(
            namespace="default",
            service=service,
            id=f"{service}-{number}",
            address=f"10.0.{number % 3 + 1}.{10 + at}",
            ports={"http": 8080, "metrics": 9100},
            zone=f"eu-1{'abc'[number % 3]}",
            region="eu-1",
            version="2.4.0" if number > 8 else f"2.{at % 4}.1",
            tags=("blue",) if number % 2 else (),
            metadata={"team": "money"} if service in ("payment", "billing", "ledger") else {},
            ttl_s=_TTL_S,
            grace_s=_TTL_S,
        )
        for number in range(1, count + 1)
    ]


async def open_shop(registry: Registry, clock: WallClock) -> None:
    """Registers all instances and replays an hour of events."""
    service = registry.service

    def named(id_: str) -> InstanceName:
        return InstanceName("default", id_.rpartition("-")[0], id_)

    async def check(id_: str, status: Status, output: str, text: str) -> None:
        result = {
            "name": "ready",
            "output": output,
            "checked_at": rfc3339(registry.member.wall_ms()),
        }
        await service.check_result(named(id_), status, result, text)

    clock.minutes_ago = 400
    instances = [each for at, name in enumerate(SERVICES) for each in _instances(name, at)]
    await asyncio.gather(*map(service.register, instances))
    busy = (
        "HTTP 503 from http://10.0.2.25:8080/ready\n\n"
        '{\n  "database": "FATAL: sorry, too many clients already",\n  "cache": "ok"\n}'
    )
    for ago, id_, status, output, text in (
        (52, "payment-7", Status.DOWN, busy, "check ready failed: HTTP 503"),
        (47, "payment-7", Status.UP, "HTTP 200", "check ready passes again"),
        (31, "payment-4", Status.DOWN, busy, "check ready failed: HTTP 503"),
        (30, "payment-5", Status.DOWN, busy, "check ready failed: HTTP 503"),
        (29.5, "payment-8", Status.DOWN, busy, "check ready failed: HTTP 503"),
        (24, "payment-5", Status.UP, "HTTP 200", "check ready passes again"),
        (23, "payment-8", Status.UP, "HTTP 200", "check ready passes again"),
        (19, "mail-1", Status.DOWN, "connection refused", "check ready failed: no connection"),
        (18, "mail-2", Status.DOWN, "connection refused", "check ready failed: no connection"),
        (9, "search-2", Status.DEGRADED, "HTTP 429", "check ready: busy"),
    ):
        clock.minutes_ago = ago
        await check(id_, status, output, text)
    clock.minutes_ago = 12
    await service.drain(named("payment-2").of, "payment-2", "new kernel")
    clock.minutes_ago = 0


_TRAFFIC = (
    # caller, callee, requests per second, failures per 1,000, slowest latency in ms
    ("frontend", "search", 80, 0, 25),
    ("frontend", "basket", 31, 0, 10),
    ("frontend", "checkout", 12, 0, 100),
    ("frontend", "recommendations", 44, 2, 250),
    ("search", "catalog", 160, 0, 10),
    ("catalog", "prices", 150, 0, 5),
    ("catalog", "images", 40, 0, 10),
    ("checkout", "payment", 12, 34, 2500),
    ("checkout", "stock", 12, 0, 25),
    ("checkout", "mail", 4, 1000, 10),
    ("payment", "fraud", 11, 0, 50),
    ("payment", "ledger", 12, 0, 10),
)


async def write_traffic_reports(registry: Registry) -> None:
    """Writes the traffic reports that sidecar agents would write."""
    reports: dict[str, dict[Callee, RequestStats]] = {}
    for caller, callee, rate, failed, slowest in _TRAFFIC:
        bad = round(rate * failed / 100)
        statuses = {"2xx": 10 * rate - bad, "5xx": bad}
        times = {1.0 if slowest < 50 else 5.0: 9 * rate, float(slowest): rate}
        calls = RequestStats({kind: count for kind, count in statuses.items() if count}, times)
        reports.setdefault(caller, {})[Callee(f"{callee}.default", 8080)] = calls
    for caller, some in reports.items():
        request = PutRequest(
            key=report_key("default", caller, f"{caller}-1"),
            value=write_report(TrafficReport(10.0, some)).encode(),
        )
        await registry.member.write_async(CommandKind.PUT, request.SerializeToString())
