"""Where gRPC and HTTP are answered."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore.doors.grpc.call import MethodTable
from kvstore.server.config import build_config
from kvstore.server.grpc import open_front
from kvstore.server.settings import read_settings
from tests.support.builds import environment


def test_http_leaves_the_client_port_when_it_has_urls_of_its_own() -> None:
    def config(*argv: str) -> Any:
        return build_config(read_settings(argv, {}))

    assert config().http_on_client_urls
    assert not config("--listen-client-http-urls=http://localhost:1").http_on_client_urls


def test_tcp_and_unix_together(tmp_path: Path) -> None:
    path = tmp_path / "s"
    argv = [
        f"--listen-client-urls=http://127.0.0.1:0,unix://{path}",
        "--advertise-client-urls=http://127.0.0.1:1",
    ]
    config = build_config(read_settings(argv, {}))
    table = MethodTable()
    table.unary("/t.T/Echo", lambda call: call.payload)

    async def run() -> None:
        front = await open_front(config.grpc, config.client_urls, table)
        assert front.addresses[1] == f"unix:{path}"
        for address in front.addresses:
            async with grpc.aio.insecure_channel(address) as channel:
                assert await channel.unary_unary("/t.T/Echo")(b"x", timeout=5) == b"x"
        await front.stop(0)

    asyncio.run(run())


@pytest.mark.parametrize("value", ["auto", "grpcio", "http2", "native"])
def test_the_choice_of_a_transport_is_accepted_and_does_nothing(value: str, tmp_path: Path) -> None:
    file = tmp_path / "serve.yaml"
    file.write_text(f"transport: {value}\n")
    plain = build_config(read_settings((), {}))
    for origin, argv, environ in (
        ("--transport", [f"--transport={value}"], {}),
        ("KVSTORE_TRANSPORT", [], {"KVSTORE_TRANSPORT": value}),
        (f"{file}:1: transport", [f"--config-file={file}"], {}),
    ):
        config = build_config(read_settings(argv, environ))
        assert config.notes == (f"{origin} has no effect: there is one gRPC server",)
        assert replace(config, notes=()) == plain


def test_a_server_starts_without_the_library_for_clients() -> None:
    """It would take some 50 ms to load."""
    code = "import sys, kvstore.cli.serve, kvstore.server.daemon; sys.exit('grpc' in sys.modules)"
    assert (
        subprocess.run([sys.executable, "-c", code], check=False, env=environment()).returncode == 0
    )
