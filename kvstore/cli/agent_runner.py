"""Runs an agent from a command: logging, the client and exit codes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Any

import click

from kvstore.agent.config import ConfigError
from kvstore.agent.environment import drop_credentials
from kvstore.agent.exits import AgentExit
from kvstore.cli.context import Session
from kvstore.cli.exits import CliError

if TYPE_CHECKING:
    from kvstore.client.aio import AsyncClient


LOG_LEVEL = click.option(
    "--log-level",
    type=click.Choice(("debug", "info", "warn", "error")),
    default="info",
    show_default=True,
    help="Minimum severity of log messages.",
)


def run_agent(
    session: Session,
    login: dict[str, Any],
    level: str,
    main: Callable[[AsyncClient], Awaitable[int]],
    *,
    keep_credentials: bool = False,
) -> int:
    """Connects to the cluster, runs `main` and returns its exit code. `login` overrides the
    session's credentials. Child processes inherit those only with `keep_credentials`."""
    if not keep_credentials:
        drop_credentials()

    async def connected() -> int:
        async with session.connect_async(**login) as client:
            return await main(client)

    with logging_to_stderr(session, level):
        try:
            return asyncio.run(connected())
        except Exception:
            logging.getLogger(__name__).exception(
                "agent failed unexpectedly; please report this as a bug"
            )
            return AgentExit.FAILED


@contextlib.contextmanager
def logging_to_stderr(session: Session, level: str) -> Iterator[None]:
    """Sends logs to stderr while the context is active, as text or, with `-w json`, as JSON."""
    from kvstore.server.logging import LEVELS, LogConfig, start_logging

    log_format = "json" if session.output_format == "json" else "console"
    log = start_logging(LogConfig(level=LEVELS[level], format=log_format, outputs=("stderr",)))
    try:
        yield
    finally:
        log.stop()


@contextlib.contextmanager
def config_errors_as_usage() -> Iterator[None]:
    """Converts configuration and file errors into a usage error."""
    try:
        yield
    except ConfigError as error:
        raise CliError(str(error), AgentExit.USAGE) from None
    except OSError as error:
        raise CliError(f"{error.filename}: {error.strerror}", AgentExit.USAGE) from None
