"""The `agent` command group, and `agent run`, which registers processes."""

from __future__ import annotations

import logging
import socket
import sys
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.agent.accounts import check_privileges, find_account
from kvstore.agent.addon import AgentAddon, OptionDecorator, addons, combine_options
from kvstore.agent.config import (
    AgentConfig,
    ClusterConfig,
    ConfigError,
    ServiceConfig,
    check_commands,
    check_label,
    check_seconds,
    default_id,
    detect_local_address,
    distinct_checks,
    make_check,
    parse_flag,
    parse_pairs,
    parse_ports,
    parse_probe,
    split_address,
)
from kvstore.agent.exits import AgentExit
from kvstore.cli.agent_runner import LOG_LEVEL, config_errors_as_usage, run_agent
from kvstore.cli.commands.agent.containers import containers
from kvstore.cli.commands.agent.kubernetes import kubernetes
from kvstore.cli.context import Session
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import (
    DURATION,
    ClientCommand,
    ClientGroup,
    GlobalOption,
    explicit_globals,
)
from kvstore.cli.service_output.arguments import namespace_option
from kvstore.model.addresses import is_wildcard

if TYPE_CHECKING:
    from kvstore.client.aio import AsyncClient


_ADDONS = addons()
_SOURCES = [each for each in _ADDONS if each.source]


@click.group(cls=ClientGroup, examples=("kvstore agent run --help",))
def agent() -> None:
    """Register applications with the service registry, without code changes."""


agent.add_command(containers)
agent.add_command(kubernetes)


_EXAMPLES = (
    "kvstore agent run --service payment --port 8080 --check /healthz -- ./payment --port 8080",
    *(example for each in _ADDONS if not each.source for example in each.examples),
    (
        "kvstore agent run --service db --port 5432 --address 10.0.1.9 --check tcp   # external "
        "service"
    ),
    "kvstore agent run --config services.yaml",
    *(example for each in _SOURCES for example in each.examples),
)


def _options_of(group: Iterable[AgentAddon]) -> OptionDecorator:
    return combine_options(*(option for addon in group for option in addon.options))


@agent.command(
    cls=ClientCommand,
    usage_exit_code=AgentExit.USAGE,
    examples=_EXAMPLES,
    context_settings={"allow_interspersed_args": False},  # arguments after COMMAND are its own
)
@click.option("--service", default="", help="Service name.")
@click.option(
    "--port",
    "ports",
    multiple=True,
    help="Service port, as PORT or NAME=PORT (repeatable). The first is the primary port.",
)
@click.option(
    "--id", default="", help="Instance ID.  [default: derived from the service, host name and port]"
)
@click.option(
    "--address",
    default="",
    help="Address to advertise.  [default: the local address used to reach the cluster]",
)
@namespace_option(help_text="Namespace to register in.")
@click.option(
    "--ttl",
    default="10s",
    show_default=True,
    help="Time without a heartbeat after which the instance is marked DOWN.",
)
@click.option(
    "--grace",
    default="30s",
    show_default=True,
    help="Time after which an instance that missed its heartbeat is removed.",
)
@click.option(
    "--drain",
    default="5s",
    show_default=True,
    help="Maximum time to wait for clients to acknowledge the deregistration.",
)
@click.option("--tag", "tags", multiple=True, help="Instance tag (repeatable).")
@click.option("--meta", multiple=True, metavar="KEY=VALUE", help="Instance metadata (repeatable).")
@click.option("--zone", default="", help="Availability zone, such as eu-1a.")
@click.option("--region", default="", help="Region, such as eu-1.")
@click.option(
    "--weight",
    type=click.IntRange(0, 65_535),
    default=1,
    show_default=True,
    help="Load balancing weight.",
)
@click.option("--version", default="", help="Application version.")
@click.option(
    "--check",
    "checks",
    multiple=True,
    metavar="CHECK",
    help="Health check (repeatable): http(s)://…, /path, tcp://…, tcp, grpc://…/service, grpc, "
    "cmd:… or ttl:30s:FILE.",
)
@click.option(
    "--check-interval",
    type=DURATION,
    default="10s",
    show_default=True,
    help="Interval between health checks.",
)
@click.option(
    "--check-timeout",
    type=DURATION,
    default=None,
    help="Timeout for each health check.  [default: 2s, or the interval if shorter]",
)
@click.option(
    "--healthy-after",
    type=int,
    default=1,
    show_default=True,
    help="Consecutive successes required to mark a check healthy.",
)
@click.option(
    "--unhealthy-after",
    type=int,
    default=3,
    show_default=True,
    help="Consecutive failures required to mark a check unhealthy.",
)
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    help="YAML file that defines the services to register.",
)
@_options_of(_SOURCES)
@click.option(
    "--stop-timeout",
    default=None,
    help="Time to wait for COMMAND to exit before sending SIGKILL.  [default: 30s]",
)
@click.option(
    "--stop-with-agent/--no-stop-with-agent",
    default=None,
    help="Stop COMMAND if the agent is killed (Linux only).  [default: enabled]",
)
@click.option(
    "--run-as",
    metavar="USER[:GROUP]",
    help="Operating system user for COMMAND and cmd: checks.",
)
@click.option(
    "--drop-credentials/--keep-credentials",
    default=None,
    help="Remove KVSTORE_TOKEN and other credentials from the environment of COMMAND and checks, "
    "or pass them on.  [default: remove]",
)
@_options_of(each for each in _ADDONS if not each.source)
@LOG_LEVEL
@click.argument("command", nargs=-1, metavar="[-- COMMAND...]", type=click.UNPROCESSED)
@click.pass_obj
def run(session: Session, /, **options: Any) -> None:
    """Start COMMAND, register it once it is healthy, and deregister it on shutdown.

    On SIGTERM, the agent deregisters the instance first. It forwards the signal to COMMAND once
    clients have acknowledged the deregistration or --drain has elapsed. The exit code is that of
    COMMAND (128 + n if killed by signal n). Omit COMMAND to register a service that is started
    separately.
    """
    with config_errors_as_usage():
        warnings: list[str] = []
        hosting = next((each for each in _ADDONS if each.wants_host_agent(options)), None)
        source = next((each for each in _SOURCES if options[each.source]), None)
        config = _config(options, session, warnings, source, hosting)
        _apply_cluster_config(config.cluster, session)
        for addon in _ADDONS:
            addon.prepare_process(config)
        config = _with_defaults(config, session.endpoints)
        login = _login(config, session)
        parts: dict[str, Any] = {}
        if hosting:
            parts["host"] = hosting.host_agent({**options, **_timeouts(options)}, session)
        elif source:
            parts["read_services"] = partial(_reread_source, source, options, session)
    with importing_grpc():
        from kvstore.agent.agent import Agent

    async def main(client: AsyncClient) -> int:
        for warning in warnings:
            logging.getLogger(Agent.__module__).warning("%s", warning)
        return await Agent(config, client, **parts).run()

    keep = not config.drop_credentials
    sys.exit(run_agent(session, login, options["log_level"], main, keep_credentials=keep))


def _apply_cluster_config(cluster: ClusterConfig, session: Session) -> None:
    """Applies the file's connection settings, except those set by a flag or environment
    variable."""
    settings = {
        "endpoints": ",".join(cluster.endpoints),
        "cacert": cluster.cacert,
        "cert": cluster.cert,
        "key": cluster.key,
    }
    session.apply_defaults(settings, explicit_globals(click.get_current_context()))


_AGENT_WIDE = frozenset(("stop_timeout", "stop_with_agent", "log_level", "command")).union(
    *(each.agent_wide_options for each in _ADDONS)
)
"""Options that can be combined with --config. All others describe a single service."""
_ALLOWED_WITH_SOURCE = _AGENT_WIDE.union(
    ("address", "ttl", "grace", "drain", "run_as", "drop_credentials")
)
_CHECK_OPTIONS = ("check_interval", "check_timeout", "healthy_after", "unhealthy_after")


def _explicit_options() -> dict[str, str]:
    """Returns the non-global options set on the command line, as a map of parameter name to
    flag."""
    context = click.get_current_context()
    return {
        option.name: _given_flag(option, context.params.get(option.name))
        for option in context.command.params
        if isinstance(option, click.Option) and not isinstance(option, GlobalOption)
        if option.name is not None
        if context.get_parameter_source(option.name) is click.core.ParameterSource.COMMANDLINE
    }


def _given_flag(option: click.Option, value: object) -> str:
    """Returns an option's flag or, of a pair such as --on/--off, the one that sets this value."""
    return (option.secondary_opts if option.secondary_opts and not value else option.opts)[0]


def _config(
    options: dict[str, Any],
    session: Session,
    warnings: list[str],
    source: AgentAddon | None,
    hosting: AgentAddon | None,
) -> AgentConfig:
    """Builds the configuration from the command line and any files, and adds to `warnings`."""
    command = options["command"]
    explicit = _explicit_options()
    if hosting and not (options["service"] or options["config"]):
        allowed = _ALLOWED_WITH_SOURCE - {"grace"} | {hosting.source}
        if unused := [flag for name, flag in explicit.items() if name not in allowed]:
            raise ConfigError(f"{unused[0]} requires --service")
        config = AgentConfig(services=(), command=command)
    elif source and not hosting and options["config"] is None:
        _reject_other_options(source.source, _ALLOWED_WITH_SOURCE)
        if not (services := _read_source(source, options, session, warnings)):
            raise ConfigError(f"{explicit[source.source]}: the files define no service")
        config = AgentConfig(services=services, command=command)
    elif options["config"] is not None:
        from kvstore.agent.config_file import read_config

        _reject_other_options("config", _AGENT_WIDE | {"namespace"})
        if options["config"].is_dir() or options["config"].suffix == ".hcl":
            hints = "".join(f"; {each.source_hint}" for each in _SOURCES)
            raise ConfigError(f"--config: {options['config']} is not a YAML file{hints}")
        namespace = parse_flag("--namespace", check_label, options["namespace"])
        config = read_config(options["config"], namespace)
        if command:
            config = replace(config, command=command)
    elif not options["service"]:
        raise ConfigError("no service specified; set --service and --port, or --config")
    else:
        if not options["checks"] and (
            conflicting := [explicit[name] for name in _CHECK_OPTIONS if name in explicit]
        ):
            raise ConfigError(f"{conflicting[0]} requires --check")
        config = AgentConfig(services=(_service(options),), command=command)
    for addon in _ADDONS:
        config = addon.apply_options(config, options)
    if options["run_as"] is not None:
        config = replace(config, run_as=parse_flag("--run-as", find_account, options["run_as"]))
    if options["drop_credentials"] is not None:
        config = replace(config, drop_credentials=options["drop_credentials"])
    if options["stop_timeout"] is not None:
        seconds = parse_flag("--stop-timeout", check_seconds, options["stop_timeout"])
        config = replace(config, stop_timeout_s=seconds)
    if options["stop_with_agent"] is not None:
        config = replace(config, stop_with_agent=options["stop_with_agent"])
    if not (config.command or any(each.command for each in config.services)):
        for name in ("stop_timeout", "stop_with_agent"):
            if name in explicit:
                raise ConfigError(f"{explicit[name]} requires a COMMAND")
    return config


def _reject_other_options(option: str, allowed: frozenset[str]) -> None:
    others = _explicit_options()
    flag = others.pop(option)
    if conflicting := [each for name, each in others.items() if name not in allowed]:
        raise ConfigError(
            f"{', '.join(conflicting)} cannot be combined with {flag}; move per-service "
            "settings into the file"
        )


def _read_source(
    addon: AgentAddon, options: dict[str, Any], session: Session, warnings: list[str]
) -> tuple[ServiceConfig, ...]:
    address = options["address"]
    if not address or is_wildcard(address):
        # A reload must not rename the instances.
        address = options["address"] = detect_local_address(session.endpoints)
    services = addon.read_services(options[addon.source], address, warnings)
    return tuple(replace(each, **_timeouts(options)) for each in services)


def _reread_source(
    addon: AgentAddon, options: dict[str, Any], session: Session
) -> tuple[ServiceConfig, ...]:
    warnings: list[str] = []
    services = _read_source(addon, options, session, warnings)
    for warning in warnings:
        logging.getLogger(__name__).warning("%s", warning)
    return services


def _timeouts(options: dict[str, Any]) -> dict[str, Any]:
    return {
        "ttl_s": int(parse_flag("--ttl", check_seconds, options["ttl"], minimum=1.0, integer=True)),
        "grace_s": int(parse_flag("--grace", check_seconds, options["grace"], integer=True)),
        "drain_s": parse_flag("--drain", check_seconds, options["drain"]),
    }


def _service(options: dict[str, Any]) -> ServiceConfig:
    ports = parse_flag("--port", parse_ports, options["ports"])
    if not ports:
        raise ConfigError("--port is required")
    checks = [
        parse_flag(
            "--check",
            make_check,
            parse_flag("--check", parse_probe, text),
            interval_s=options["check_interval"],
            timeout_s=options["check_timeout"],
            up=options["healthy_after"],
            down=options["unhealthy_after"],
        )
        for text in options["checks"]
    ]
    config = ServiceConfig(
        service=parse_flag("--service", check_label, options["service"]),
        ports=ports,
        namespace=parse_flag("--namespace", check_label, options["namespace"]),
        id=options["id"],
        address=options["address"],
        **_timeouts(options),
        zone=options["zone"],
        region=options["region"],
        version=options["version"],
        weight=options["weight"],
        tags=options["tags"],
        metadata=parse_flag("--meta", parse_pairs, options["meta"]),
        checks=parse_flag("--check", distinct_checks, checks),
    )
    complete: ServiceConfig = parse_flag("--address", split_address, config)
    return complete


def _with_defaults(config: AgentConfig, endpoints: Iterable[str]) -> AgentConfig:
    """Fills in default addresses and instance IDs."""
    check_commands(config)
    for account in filter(None, (config.run_as, *(each.run_as for each in config.services))):
        check_privileges(account)
    address = ""
    services = []
    for each in config.services:
        if not each.address or is_wildcard(each.address):
            address = address or detect_local_address(endpoints)
            each = replace(each, address=address)
        if not each.id:
            derived = default_id(each.service, socket.gethostname(), each.port)
            each = replace(each, id=derived, is_id_derived=True)
        services.append(each)
    names = [(each.namespace, each.service, each.id) for each in services]
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(
                f"duplicate instance {'/'.join(name)}; give each instance a unique id"
            )
    return replace(config, services=tuple(services))


def _login(config: AgentConfig, session: Session) -> dict[str, Any]:
    """Returns the file's credentials, unless a flag or environment variable provides some."""
    credentials = config.login
    if credentials is None or session.has_credentials:
        return {}
    from kvstore.client.logins import Login

    login: dict[str, Any] = {
        "user": credentials.user,
        "password": credentials.password_file or "",
        "token": credentials.token_file or "",
    }
    try:
        Login(**login)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    return login
