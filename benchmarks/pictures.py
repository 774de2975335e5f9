"""Takes the screenshots of the web UI for docs/, with Debian's Chromium.

Three in-process members serve the UI for a fictional shop. With `--serve`, the same UI is served
for manual inspection. The screenshots use the Inter font if it is installed (`fonts-inter`).
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

from kvstore.extensions.mesh.quotas.names import usage_key
from kvstore.extensions.mesh.quotas.usage import add
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.pb import gateway_pb2 as gateway
from kvstore.pb import mesh_pb2 as mesh
from kvstore.registry.registry import Registry
from tests.support.builds import ROOT
from tests.support.in_process.frontends import Frontends
from tests.support.ui.browser import Tab, browser
from tests.support.ui.shop import open_shop, wall_clock, write_traffic_reports
from tests.support.ui.site import site
from tests.unit.store.member.nodes import put

DOCS = ROOT / "docs" / "images"
BYTES_MAX = 100_000
SAMPLES_S = 40
"""How long to collect samples for the cluster charts, which have a point every two seconds."""
POLICIES = """
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: payment}
spec:
  host: payment
  subsets:
  - {name: v2, labels: {version: 2.4.0}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: payment}
spec:
  hosts: [payment]
  http:
  - timeout: 2s
    retries: {attempts: 2}
    route:
    - destination: {host: payment}
"""
LIMITS = """{"max_open": %d, "currency": "EUR", "methods": ["card", "transfer"]}"""


PLANS = (
    gateway.Plan(name="gold", per_minute=5000),
    gateway.Plan(name="free", per_second=2, per_day=10_000, services=["default/search"]),
)
CLIENTS = {"alice": "gold", "phone-app": "gold", "price-robot": "free"}


class Picture(NamedTuple):
    """The settings of one screenshot."""

    name: str
    route: str
    ready: str
    """A JavaScript expression that is true once the view has rendered."""
    dark: bool = False
    height: int = 800


def _pictures() -> tuple[Picture, ...]:
    bad_time = (datetime.now(UTC) - timedelta(minutes=27)).isoformat(timespec="seconds")
    at = bad_time.replace("+00:00", "Z")
    return (
        Picture("services", "services", "document.querySelectorAll('li a.row').length > 20"),
        Picture(
            "service",
            f"services/payment?instance=payment-4&at={at}",
            "document.querySelector('.strip path') && document.querySelector('.verdict')",
        ),
        Picture("mesh", "mesh", "document.querySelector('.graph')", dark=True),
        Picture("gateway", "gateway", "document.querySelector('td .curve')", height=500),
        Picture(
            "keys",
            "keys/config/payment/limits",
            "document.querySelector('.value') && document.querySelector('.revisions')",
            height=620,
        ),
        Picture(
            "cluster", "cluster", "document.querySelector('.curve .line')", dark=True, height=486
        ),
    )


@asynccontextmanager
async def shop() -> AsyncIterator[tuple[Frontends, Registry]]:
    """Starts the members and populates them with the data for the screenshots."""
    names = ("node1", "node2", "node3")
    with wall_clock() as clock, tempfile.TemporaryDirectory() as directory:
        async with site(Path(directory), *names) as opened:
            registry = await opened.world.leader()
            await open_shop(registry, clock)
            for most in (80, 100, 120):
                await put(registry.member, b"config/payment/limits", (LIMITS % most).encode())
            for key in ("basket/days", "mail/sender", "payment/colour", "search/language"):
                await put(registry.member, f"config/{key}".encode(), b"30")
            files = [mesh.File(name="payment.yaml", content=POLICIES.encode())]
            calls = InProcessCalls(opened.apis["node1"].table)

            async def call(method: str, request: Any) -> None:
                await calls.call_raw(method, request.SerializeToString(), CallerInfo({}, "", None))

            await call("/kvstore.mesh.v1.Mesh/Apply", mesh.ApplyRequest(files=files))
            for plan in PLANS:
                request = gateway.SetPlanRequest(plan=plan)
                await call("/kvstore.gateway.v1.Gateway/SetPlan", request)
            for at, (client, plan_name) in enumerate(CLIENTS.items()):
                new = gateway.CreateKeyRequest(client=client, plan=plan_name)
                await call("/kvstore.gateway.v1.Gateway/CreateKey", new)
                for back in range(14):
                    day = datetime.now(UTC) - timedelta(days=back)
                    passed = 9000 // (at + 1) + 700 * (back * (at + 3) % 7)
                    refused = 312 if client == "price-robot" and not back else 0
                    key = usage_key(f"{day:%Y-%m-%d}", client)
                    await put(registry.member, key, add(b"", 0, passed, refused))
            yield opened, registry


async def keep_busy(opened: Frontends, registry: Registry) -> None:
    """Generates requests and traffic statistics, so that the charts have fresh data."""
    turn = 0
    while True:
        turn += 1
        await write_traffic_reports(registry)
        for _ in range(20 + 17 * turn % 40):
            await opened.get("/api/v1/keys/config/mail/sender", member=f"node{turn % 3 + 1}")
        await asyncio.sleep(0.3)


async def take(tab: Tab, picture: Picture) -> None:
    """Saves a screenshot to docs/ at the highest quality within the size limit."""
    await tab.set_viewport(width=1280, height=picture.height, dark=picture.dark, scale=2)
    await tab.run(f"location.hash = '#/{picture.route}'")
    await tab.until(picture.ready, SAMPLES_S)
    for quality in range(90, 20, -10):
        image = await tab.screenshot("webp", quality)
        if len(image) < BYTES_MAX:
            break
    path = DOCS / f"ui-{picture.name}.webp"
    path.write_bytes(image)
    print(f"{path.relative_to(ROOT)}  {len(image) // 1000} kB")


async def make() -> None:
    """Takes all screenshots."""
    async with shop() as (opened, registry), browser() as chromium:
        busy = asyncio.create_task(keep_busy(opened, registry))
        url = next(iter(opened.urls.values()))
        async with asyncio.timeout(SAMPLES_S * 2):
            await opened.get("/api/v1/cluster")  # the first request starts the sampling
            tab = await chromium.open(f"{url}/#/cluster")
            await asyncio.sleep(SAMPLES_S)
            for picture in _pictures():
                await take(tab, picture)
        busy.cancel()


async def serve() -> None:
    """Serves the web UI until interrupted."""
    async with shop() as (opened, registry):
        print(*opened.urls.values(), sep="\n", flush=True)
        await keep_busy(opened, registry)


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    parser.add_argument(
        "--serve", action="store_true", help="serve the web UI instead of taking screenshots"
    )
    options = parser.parse_args(arguments)
    try:
        asyncio.run(serve() if options.serve else make())
    except KeyboardInterrupt:
        pass
