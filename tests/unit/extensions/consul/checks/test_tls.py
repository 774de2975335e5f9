"""Tests that checks honor their TLS settings and that definitions return them."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest
from aiohttp import web

from kvstore.model.checks.target_policy import network
from tests.support.certificates import CertificateAuthority
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.extensions.consul.api import serving

CHECKS = {
    "strict": {"HTTP": "https://{}/"},
    "lax": {"HTTP": "https://{}/", "TLSSkipVerify": True, "TLSServerName": "web.example.com"},
    "tcp": {"TCP": "{}", "TCPUseTLS": True, "tls_skip_verify": True},
    "grpc": {"GRPC": "{}", "grpc_use_tls": True, "TLSSkipVerify": True},
}
FOUND = {
    "strict": ("critical", "certificate verification failed: "),
    "lax": ("passing", "HTTP GET https://127.0.0.1:"),
    "tcp": ("passing", "TCP+TLS connect 127.0.0.1:"),
    "grpc": ("critical", "invalid gRPC response: "),
}
"""Expected results. The server supports only HTTP/1.1."""


@pytest.mark.integration
@on_loop
async def test_members_run_tls_checks(tmp_path: Path) -> None:
    issued = CertificateAuthority(tmp_path / "untrusted").issue()
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(issued.cert, issued.key)

    async def page(_request: web.Request) -> web.Response:
        return web.Response()

    app = web.Application()
    app.router.add_get("/", page)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
    place = f"127.0.0.1:{runner.addresses[0][1]}"
    try:
        async with serving(tmp_path, check_networks=[network("127.0.0.0/8")]) as api:
            (registry,) = api.opened.world.registries.values()
            await until_async(lambda: registry.catalog.checkers)
            for name, requested in CHECKS.items():
                filled = {
                    field: data.format(place) if isinstance(data, str) else data
                    for field, data in requested.items()
                }
                await api.register(name, Check={"Interval": "1s", **filled})

            existing = registry.catalog.services
            await until_async(
                lambda: all(x.check for each in existing.values() for x in each.instances())
            )
            rows = await api.get("health/state/any")
            found = {row["ServiceID"]: row for row in rows if row["ServiceID"]}
            for name, (status, output) in FOUND.items():
                assert found[name]["Status"] == status
                assert found[name]["Output"].startswith(output)
    finally:
        await runner.cleanup()


@on_loop
async def test_catalog_definitions_round_trip(tmp_path: Path) -> None:
    definition = {
        "HTTP": "https://10.0.0.9/", "TLSSkipVerify": True, "TLSServerName": "web.example.com",
        "TCPUseTLS": True, "GRPCUseTLS": True, "Interval": "10s",
    }  # fmt: skip
    check = {"CheckID": "up", "Name": "up", "Status": "passing", "Definition": definition}
    async with serving(tmp_path) as api:
        await api.put(
            "catalog/register",
            {
                "Node": "far", "Address": "10.0.0.9", "Service": {"Service": "web"},
                "Checks": [{**check, "ServiceID": "web"}, {**check, "CheckID": "node"}],
            },
        )  # fmt: skip
        rows = [*await api.get("health/checks/web"), *await api.get("health/node/far")]
        assert {row["CheckID"] for row in rows} == {"up", "node"}
        assert all(row["Definition"] == definition for row in rows)
