"""Shared setup for commands that run an agent: flags, logging, the client and exit codes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from functools import reduce
from typing import TYPE_CHECKING, Any, TypeVar

import click

from kvstore.agent.config import BadConfig, EnvoyConfig, envoy_memory
from kvstore.agent.exits import AgentExit
from kvstore.cli.context import Session
from kvstore.cli.exits import CliError

if TYPE_CHECKING:
    from kvstore.client.aio import AsyncClient

__all__ = (
    "LOG_LEVEL",
    "envoy_config",
    "envoy_options",
    "logging_to_stderr",
    "named",
    "own_address",
    "refusing",
    "run_agent",
)

LOG_LEVEL = click.option(
    "--log-level",
    type=click.Choice(("debug", "info", "warn", "error")),
    default="info",
    show_default=True,
    help="Minimum severity of log messages.",
)


_CommandT = TypeVar("_CommandT", bound=Callable[..., Any])


def envoy_options(before: str = "") -> Callable[[_CommandT], _CommandT]:
    """Returns a decorator that adds Envoy's resource limit flags. `before` prefixes each help
    text."""
    usual = EnvoyConfig()

    def option(name: str, kind: Any, metavar: str, text: str) -> Callable[[_CommandT], _CommandT]:
        text = f"{before}{text}" if before else f"{text[0].upper()}{text[1:]}"
        return click.option(name, type=kind, metavar=metavar, help=text)

    threads = f"number of Envoy worker threads. [default: {usual.threads}]"
    connections = (
        f"maximum number of concurrent client connections to Envoy. [default: {usual.connections}]"
    )
    memory = "memory limit for Envoy, which rejects requests as it nears the limit. [default: 1GiB]"
    options = (
        option("--envoy-memory", str, "SIZE", memory),
        option("--envoy-connections", click.IntRange(1), "NUMBER", connections),
        option("--envoy-threads", click.IntRange(1), "NUMBER", threads),
    )
    return lambda command: reduce(lambda found, add: add(found), options, command)


def envoy_config(given: Mapping[str, Any]) -> EnvoyConfig:
    """Builds an `EnvoyConfig` from the resource limit flags. Raises BadConfig."""
    usual = EnvoyConfig()
    size = usual.memory_bytes
    if given["envoy_memory"]:
        try:
            size = envoy_memory(given["envoy_memory"])
        except BadConfig as error:
            raise BadConfig(f"--envoy-memory: {error}") from None
    return EnvoyConfig(
        threads=given["envoy_threads"] or usual.threads,
        connections=given["envoy_connections"] or usual.connections,
        memory_bytes=size,
    )


def own_address(endpoints: Iterable[str]) -> str:
    """Returns the local IP address used to reach the first routable endpoint. Raises BadConfig."""
    from kvstore.client.endpoints import outgoing_address, parse_endpoints

    for endpoint in parse_endpoints(endpoints):
        with contextlib.suppress(ValueError):
            return outgoing_address(endpoint.target)
    raise BadConfig("cannot detect this host's address: no route to any endpoint; set --address")


def run_agent(
    session: Session,
    login: dict[str, Any],
    level: str,
    live: Callable[[AsyncClient], Awaitable[int]],
) -> int:
    """Connects to the cluster, runs `live` and returns its exit code. `login` overrides the
    session's credentials."""

    async def connected() -> int:
        async with session.connect_async(**login) as client:
            return await live(client)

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

    form = "json" if session.form == "json" else "console"
    log = start_logging(LogConfig(level=LEVELS[level], format=form, outputs=("stderr",)))
    try:
        yield
    finally:
        log.stop()


def named(flag: str, read: Callable[..., Any], *values: Any, **bounds: Any) -> Any:
    """Parses a flag's value with `read`, and prefixes any BadConfig message with the flag name."""
    try:
        return read(*values, **bounds)
    except BadConfig as error:
        raise BadConfig(f"{flag}: {error}") from None


@contextlib.contextmanager
def refusing() -> Iterator[None]:
    """Converts configuration and file errors into a usage error."""
    try:
        yield
    except BadConfig as error:
        raise CliError(str(error), AgentExit.USAGE) from None
    except OSError as error:
        raise CliError(f"{error.filename}: {error.strerror}", AgentExit.USAGE) from None
