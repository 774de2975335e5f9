"""The options with which `service on-change` runs a long-running program."""

from __future__ import annotations

import re
import signal
from collections.abc import Callable
from typing import Any, Final

import click

from kvstore.agent.limits import DEFAULT_STOP_TIMEOUT_S
from kvstore.agent.on_change.settings import EnvironmentSettings, Settings
from kvstore.cli.context import as_bytes
from kvstore.cli.exits import bad_args
from kvstore.cli.options import DURATION
from kvstore.model.user_keys import as_directory


def _signal(
    _context: click.Context, _option: click.Parameter, name: str | None
) -> signal.Signals | None:
    if name is None:
        return None
    try:
        return signal.Signals["SIG" + name.upper().removeprefix("SIG")]
    except KeyError:
        raise click.BadParameter(f"{name!r} is not a signal name such as HUP or SIGUSR1") from None


_OPTIONS: Final = (
    click.option(
        "--supervise",
        is_flag=True,
        help="Keep COMMAND running, restart it after a change, and exit when it exits.",
    ),
    click.option(
        "--reload-signal",
        metavar="SIGNAL",
        callback=_signal,
        help="Send this signal instead of restarting COMMAND when an output file changes. Implies "
        "--supervise.",
    ),
    click.option(
        "--stop-signal",
        metavar="SIGNAL",
        callback=_signal,
        help="Signal that stops COMMAND for a restart.  [default: TERM]",
    ),
    click.option(
        "--stop-timeout",
        type=DURATION,
        default=f"{DEFAULT_STOP_TIMEOUT_S:g}s",
        show_default=True,
        help="Time that COMMAND has to exit after a signal to stop, before it is killed.",
    ),
    click.option(
        "--env-prefix",
        multiple=True,
        metavar="PREFIX",
        help="Pass the keys under PREFIX to COMMAND as variables: db/host becomes DB_HOST "
        "(repeatable; later prefixes override earlier ones). Implies --supervise.",
    ),
    click.option(
        "--env-name-prefix",
        default="",
        metavar="TEXT",
        help="Text to put before the name of each variable from a key, such as APP_.",
    ),
    click.option(
        "--env-allow",
        multiple=True,
        metavar="NAME",
        help="Let a key set this protected variable, such as JAVA_OPTS (repeatable).",
    ),
    click.option(
        "--env-exclude",
        multiple=True,
        metavar="PATTERN",
        help="Omit the keys whose variable names match, such as 'TLS_*' (repeatable).",
    ),
)


def program_options[F: Callable[..., Any]](command: F) -> F:
    """Adds the options that `with_program` reads."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def with_program(settings: Settings, options: dict[str, Any]) -> Settings:
    """Returns the settings with those of the options. Raises CliError."""
    environment = _environment(options)
    supervises = bool(options["supervise"] or options["reload_signal"] or environment.prefixes)
    if supervises and not settings.command:
        raise bad_args(
            "--env-prefix, --reload-signal and --supervise need a command; pass it after --"
        )
    if options["reload_signal"] and not settings.templates:
        raise bad_args("--reload-signal is sent when an output file changes; add a --template")
    if options["stop_signal"] and not supervises:
        raise bad_args(
            "--stop-signal applies only to a program that keeps running; add --supervise"
        )
    return settings._replace(
        supervises=supervises,
        environment=environment,
        reload_signal=options["reload_signal"],
        stop_signal=options["stop_signal"] or settings.stop_signal,
        stop_timeout_s=options["stop_timeout"],
    )


def _environment(options: dict[str, Any]) -> EnvironmentSettings:
    prefixes, name_prefix = options["env_prefix"], options["env_name_prefix"]
    if not all(prefixes):
        raise bad_args("--env-prefix is empty; specify a prefix such as /shop/")
    if not prefixes and (name_prefix or options["env_allow"] or options["env_exclude"]):
        raise bad_args("--env-name-prefix, --env-allow and --env-exclude need an --env-prefix")
    if not re.fullmatch(r"([A-Z_][A-Z0-9_]*)?", name_prefix):
        raise bad_args(
            f"invalid --env-name-prefix {name_prefix!r}; use capital letters, digits and "
            "underscores, and do not start with a digit"
        )
    return EnvironmentSettings(
        tuple(as_directory(as_bytes(each)) for each in prefixes),
        name_prefix,
        frozenset(options["env_allow"]),
        options["env_exclude"],
    )
