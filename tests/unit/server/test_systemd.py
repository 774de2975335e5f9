"""Tests for sd_notify(3) messages, over file system and abstract sockets."""

from __future__ import annotations

import asyncio
import os
import socket
from pathlib import Path

import pytest

from kvstore.server.systemd import ServiceManager
from tests.support.event_loops import on_loop


@pytest.mark.parametrize("abstract", [False, True])
@on_loop
async def test_startup_watchdog_and_shutdown_are_notified(
    tmp_path: Path, abstract: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.server.systemd._START_BEAT_S", 0.03)
    name = f"@kvstore-test-{os.getpid()}" if abstract else str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(name.replace("@", "\0") if abstract else name)
        manager.setblocking(False)
        environ = {"NOTIFY_SOCKET": name, "WATCHDOG_USEC": "40000"}

        async def wait_for_message(expected: bytes, *, before: bytes = b"") -> None:
            """Asserts the next message, skipping any that equal `before`."""
            while (said := await asyncio.get_running_loop().sock_recv(manager, 100)) == before:
                pass
            assert said == expected

        service_manager = ServiceManager(environ)
        service_manager.starting()
        await wait_for_message(b"EXTEND_TIMEOUT_USEC=90000")
        service_manager.ready("serving")
        await wait_for_message(b"READY=1\nSTATUS=serving", before=b"EXTEND_TIMEOUT_USEC=90000")
        for _ in range(3):
            await wait_for_message(b"WATCHDOG=1")
        service_manager.stopping("leaving")
        await wait_for_message(b"STOPPING=1\nSTATUS=leaving", before=b"WATCHDOG=1")


@pytest.mark.parametrize(
    "environ",
    [{}, {"WATCHDOG_USEC": "1"}, {"NOTIFY_SOCKET": "/nonexistent/x", "WATCHDOG_USEC": "soon"}],
)
@on_loop
async def test_missing_service_manager_is_harmless(environ: dict[str, str]) -> None:
    service_manager = ServiceManager(environ)
    service_manager.starting()
    service_manager.ready("serving")
    service_manager.stopping("leaving")


def test_watchdog_of_another_process_is_ignored() -> None:
    environ = {"NOTIFY_SOCKET": "/x", "WATCHDOG_USEC": "9000000"}
    assert ServiceManager(environ)._watchdog_s == 9
    assert ServiceManager(environ | {"WATCHDOG_PID": "1"})._watchdog_s == 0
