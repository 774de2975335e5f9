"""Runs a complete server in the test process and captures its log."""

from __future__ import annotations

import asyncio
import importlib
import logging
import os
import signal
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvstore.server import daemon
from kvstore.server.config import build_config
from kvstore.server.logging import JsonFormatter, LogWriter
from kvstore.server.settings import read_settings
from tests.support.time_limits import within_s
from tests.unit.server.single_member import lonely_member


class Log(logging.Handler):
    """Captures log records and signals the ready line."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []
        self.ready = asyncio.Event()

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(record)
        if record.getMessage() == daemon.READY_LINE:
            self.ready.set()

    def field(self, message: str, name: str) -> Any:
        return next(vars(r)[name] for r in self.records if r.getMessage() == message)

    @property
    def text(self) -> str:
        return "\n".join(record.getMessage() for record in self.records)


Visit = Callable[[Log], Awaitable[None]]


def run(
    log: Log,
    data_dir: Path,
    *flags: str,
    visit: Visit | None = None,
    make_member: daemon.MakeMember = lonely_member,
    uvloop: bool = False,
    visit_immediately: bool = False,
) -> int:
    """Runs a server until it exits. `visit` is called when it is ready, or earlier with
    `visit_immediately`."""
    argv = [
        f"--data-dir={data_dir}",
        "--listen-client-urls=http://127.0.0.1:0",
        "--listen-peer-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:2379",
        *flags,
    ]
    config = build_config(read_settings(argv, {}))
    # Allocating and reading a WAL segment of the default size takes longer than most tests.
    config = replace(config, member=replace(config.member, wal_segment_bytes=1024**2))
    log.ready = asyncio.Event()

    async def main() -> int:
        async def visiting() -> None:
            if not visit_immediately:
                await log.ready.wait()
            try:
                if visit is not None:
                    await visit(log)
            except Exception:
                os.kill(os.getpid(), signal.SIGTERM)
                raise
            os.kill(os.getpid(), signal.SIGTERM)

        guest = asyncio.create_task(visiting())
        writer = LogWriter([], JsonFormatter())
        try:
            async with asyncio.timeout(within_s(8)):
                code = await daemon.run(config, writer, make_member)
        finally:
            writer.stop()
            if not guest.done():
                guest.cancel()
        if guest.done() and not guest.cancelled():
            guest.result()
        return code

    factory = importlib.import_module("uvloop").new_event_loop if uvloop else None
    with asyncio.Runner(loop_factory=factory) as runner:
        return runner.run(main())
