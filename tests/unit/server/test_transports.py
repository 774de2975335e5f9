"""Tests for the listeners of gRPC and HTTP."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc

from kvstore.frontends.grpc.call import MethodTable
from kvstore.server.config import build_config
from kvstore.server.settings import read_settings
from kvstore.server.startup import start_grpc_server
from tests.support.event_loops import in_real_time


def test_dedicated_http_urls_disable_http_on_the_client_port() -> None:
    def config(*argv: str) -> Any:
        return build_config(read_settings(argv, {}))

    assert config().http_on_client_urls
    assert not config("--listen-client-http-urls=http://localhost:1").http_on_client_urls


@in_real_time("the client is grpcio")
async def test_grpc_is_served_on_tcp_and_unix_sockets(tmp_path: Path) -> None:
    path = tmp_path / "s"
    argv = [
        f"--listen-client-urls=http://127.0.0.1:0,unix://{path}",
        "--advertise-client-urls=http://127.0.0.1:1",
    ]
    config = build_config(read_settings(argv, {}))
    table = MethodTable()
    table.unary("/t.T/Echo", lambda call: call.payload)

    front, addresses = await start_grpc_server(config.grpc, config.client_urls, table)
    assert addresses[1] == f"unix:{path}"
    for address in addresses:
        async with grpc.aio.insecure_channel(address) as channel:
            assert await channel.unary_unary("/t.T/Echo")(b"x", timeout=30) == b"x"
    await front.stop(0)
