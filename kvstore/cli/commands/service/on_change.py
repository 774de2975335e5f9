"""`service on-change`: runs a command or renders templates when instances or keys change."""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path
from typing import Any

import click

from kvstore.agent.config import ConfigError
from kvstore.agent.environment import drop_credentials
from kvstore.agent.on_change.settings import (
    DEBOUNCE_S,
    EXEC_TIMEOUT_S,
    TEMPLATES_MAX,
    WAIT_MAX_S,
    Settings,
    parse_services,
)
from kvstore.cli.agent_runner import LOG_LEVEL, logging_to_stderr
from kvstore.cli.commands.service.group import service
from kvstore.cli.commands.service.on_change_program import program_options, with_program
from kvstore.cli.context import Session
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import DURATION, RunsCommand, ServiceCommand
from kvstore.cli.service_output.arguments import caller_options, namespace_option, selection
from kvstore.client.registry.values import Health

_STOPPED = (128 + signal.SIGTERM, 128 + signal.SIGINT)
"""The exit codes of a program that has no handler for an ordinary stop signal."""


class _OnChangeCommand(RunsCommand, ServiceCommand):
    """Takes a command after `--`, and supports the output formats of `service`."""


@service.command(
    "on-change",
    cls=_OnChangeCommand,
    examples=(
        "kvstore service on-change payment -- ./notify.sh",
        "kvstore service on-change payment --template p.conf.j2 --out p.conf -- nginx -s reload",
        "kvstore service on-change payment cart --template hosts.j2 --once   # preview the output",
        "kvstore service on-change --template app.j2 --out app.conf --reload-signal HUP -- ./app",
        "kvstore service on-change --env-prefix /shop/ -- ./app",
    ),
)
@namespace_option("default", "Namespace for services that are not written as SERVICE.NAMESPACE.")
@caller_options
@click.option(
    "--template",
    "templates",
    multiple=True,
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="Jinja2 template to render (repeatable, with one --out each).",
)
@click.option(
    "--out",
    "outs",
    multiple=True,
    type=click.Path(path_type=Path, dir_okay=False),
    help="Output file for the corresponding --template.  [default: standard output]",
)
@click.option(
    "--debounce",
    type=DURATION,
    default=f"{DEBOUNCE_S:g}s",
    show_default=True,
    help="Wait until there have been no changes for this long before acting.",
)
@click.option(
    "--max-wait",
    type=DURATION,
    default=f"{WAIT_MAX_S:g}s",
    show_default=True,
    help="Maximum time that --debounce may delay a change.",
)
@click.option(
    "--exec-timeout",
    type=DURATION,
    help="Stop COMMAND and count it as failed if it runs longer than this (0s for no limit).  "
    f"[default: {EXEC_TIMEOUT_S:g}s, or no limit with --once]",
)
@program_options
@click.option("--once", is_flag=True, help="Run once and exit with the command's exit code.")
@click.option(
    "--keep-credentials",
    is_flag=True,
    help="Pass KVSTORE_TOKEN and other credentials on to COMMAND in its environment.",
)
@LOG_LEVEL
@click.argument("services", nargs=-1, metavar="[SERVICE...] [-- COMMAND...]")
@click.pass_obj
def on_change(
    session: Session,
    /,
    services: tuple[str, ...],
    command: list[str],
    namespace: str,
    templates: tuple[Path, ...],
    outs: tuple[Path, ...],
    debounce: float,
    max_wait: float,
    exec_timeout: float | None,
    once: bool,
    keep_credentials: bool,
    log_level: str,
    **options: Any,
) -> None:
    """Run COMMAND or render templates whenever services or keys change.

    Also runs once at startup. COMMAND receives the routable instances as JSON on standard input,
    and their addresses in variables such as PAYMENT_ADDRESSES. With templates, it runs only if an
    output file changed. A failed command is retried. While the cluster is unreachable, nothing
    changes.

    Templates read keys with key("/shop/db/host"), keys("/shop/") and tree("/shop/"), all from one
    revision. With --env-prefix, --reload-signal or --supervise, COMMAND is a program that keeps
    running.
    """
    if not (services or templates or options["env_prefix"]):
        raise bad_args("no service specified; name a service, or pass --template or --env-prefix")
    if not (command or templates or options["env_prefix"]):
        raise bad_args("nothing to do; pass a command after --, or a --template")
    if outs and len(outs) != len(templates):
        raise bad_args(
            f"each --template needs one --out: got {len(templates)} --template and {len(outs)} "
            "--out"
        )
    if len({each.resolve() for each in outs}) < len(outs):
        raise bad_args("each --out must be a different file")
    if len(templates) > TEMPLATES_MAX:
        raise bad_args(f"too many templates: {len(templates)} (maximum {TEMPLATES_MAX})")
    if max_wait < debounce:
        raise bad_args("--max-wait must not be shorter than --debounce")
    try:
        service_names = parse_services(services, namespace)
    except ConfigError as error:
        raise bad_args(f"{error}; put the command after --") from None
    # With --once, no later change waits for the command.
    default_timeout = 0.0 if once else EXEC_TIMEOUT_S
    settings = Settings(
        service_names,
        tuple(command),
        tuple(zip(templates, outs or [None] * len(templates), strict=True)),
        selection(options, Health.HEALTHY),
        debounce,
        max_wait,
        once,
        default_timeout if exec_timeout is None else exec_timeout,
    )
    settings = with_program(settings, options)
    if settings.supervises and exec_timeout is not None:
        raise bad_args("--exec-timeout does not apply to a program that keeps running; remove it")
    if not keep_credentials:
        drop_credentials()
    code = _run(session, settings, log_level)
    if settings.supervises and code in _STOPPED:
        sys.exit(code)
    if code:
        raise CliError(f"exit status {code}", code)


def _run(session: Session, settings: Settings, level: str) -> int:
    with importing_grpc():
        from kvstore.agent.exits import StartError
        from kvstore.agent.on_change.key_snapshot import BadKeyError
        from kvstore.agent.on_change.runner import OnChangeRunner
        from kvstore.agent.on_change.templates import BadTemplateError, TemplateFile

    async def connected() -> int:
        async with session.connect_async() as client:
            return await OnChangeRunner(settings, files, client).run()

    try:
        files = [TemplateFile(source, out) for source, out in settings.templates]
        with logging_to_stderr(session, level):
            return asyncio.run(connected())
    except (BadKeyError, BadTemplateError) as error:
        raise CliError(str(error)) from None
    except StartError as error:
        raise CliError(error.message, error.code) from None
