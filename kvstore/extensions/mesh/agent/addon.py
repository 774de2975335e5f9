"""The sidecar settings of `kvstore agent run`: options, configuration fields and validation.

Every agent imports this module, so it imports the rest of the mesh only when that is needed.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from kvstore.agent.addon import AgentAddon, OptionDecorator, ProxyGroup, combine_options
from kvstore.agent.config import (
    AgentConfig,
    ConfigError,
    EnvoyConfig,
    MeshConfig,
    OpenPort,
    ServiceConfig,
    check_port,
    parse_flag,
    parse_listen,
    parse_ports,
)
from kvstore.base.parsing.go_values import BadValueError, parse_size
from kvstore.extensions.mesh.agent.transparent.limits import LISTEN_PORT

if TYPE_CHECKING:
    from kvstore.base.parsing.strict_yaml import Fields, SourceNode
    from kvstore.client.aio import AsyncClient

ENVOY_BYTES_MIN: Final = 64 * 1024**2
"""Minimum Envoy memory limit. With less, it would reject all requests."""
_MESH_OPTIONS: Final = (
    *("transparent", "upstreams", "sidecar_ports", "envoy"),
    *("trace_to", "trace_sample", "access_log", "credentials"),
    *("envoy_threads", "envoy_connections", "envoy_memory"),
    *("host_ports", "exclude_inbound_ports", "allow_plaintext"),
)
"""The options that require --mesh."""


def envoy_options(help_prefix: str = "") -> OptionDecorator:
    """Returns a decorator that adds Envoy's resource limit flags. `help_prefix` prefixes each help
    text."""
    defaults = EnvoyConfig()

    def option(name: str, kind: Any, metavar: str, text: str) -> OptionDecorator:
        text = f"{help_prefix}{text}" if help_prefix else f"{text[0].upper()}{text[1:]}"
        return click.option(name, type=kind, metavar=metavar, help=text)

    threads = f"number of Envoy worker threads. [default: {defaults.threads}]"
    connections = (
        "maximum number of concurrent client connections to Envoy. [default: "
        f"{defaults.connections}]"
    )
    memory = "memory limit for Envoy, which rejects requests as it nears the limit. [default: 1GiB]"
    return combine_options(
        option("--envoy-threads", click.IntRange(1), "NUMBER", threads),
        option("--envoy-connections", click.IntRange(1), "NUMBER", connections),
        option("--envoy-memory", str, "SIZE", memory),
    )


def envoy_config(options: Mapping[str, Any]) -> EnvoyConfig:
    """Builds an `EnvoyConfig` from the resource limit flags. Raises ConfigError."""
    defaults = EnvoyConfig()
    size = defaults.memory_bytes
    if options["envoy_memory"]:
        size = parse_flag("--envoy-memory", envoy_memory, options["envoy_memory"])
    return EnvoyConfig(
        threads=options["envoy_threads"] or defaults.threads,
        connections=options["envoy_connections"] or defaults.connections,
        memory_bytes=size,
    )


def envoy_memory(text: str) -> int:
    """Parses an Envoy memory limit such as `512MiB`. Raises ConfigError."""
    try:
        size = parse_size(text)
    except BadValueError as error:
        raise ConfigError(str(error)) from None
    if size < ENVOY_BYTES_MIN:
        raise ConfigError(f"{text} is too small; Envoy needs at least 64MiB")
    return size


class _Sidecars(AgentAddon):
    options = (
        click.option(
            "--mesh",
            is_flag=True,
            help="Run an Envoy sidecar for COMMAND and join the service mesh.",
        ),
        click.option(
            "--allow-plaintext",
            is_flag=True,
            help="With --mesh: run without mutual TLS if the cluster issues no certificate, "
            "instead of exiting.",
        ),
        click.option(
            "--transparent",
            is_flag=True,
            help="With --mesh: intercept all of COMMAND's connections, so that it can use service "
            "names such as http://payment:8080. COMMAND requires --run-as.",
        ),
        click.option(
            "--host-ports",
            multiple=True,
            metavar="PORTS|none",
            help="With --transparent: the only ports of this host that COMMAND may connect to.  "
            "[default: none]",
        ),
        click.option(
            "--exclude-inbound-ports",
            multiple=True,
            metavar="PORT[/udp],...",
            help="With --transparent in a container: ports that stay open and bypass the sidecar.",
        ),
        click.option(
            "--upstreams",
            multiple=True,
            metavar="A,B",
            help="With --mesh: upstream services that each get a local address, passed to COMMAND "
            "in variables such as A_ADDRESS and B_URL.",
        ),
        click.option(
            "--sidecar-port",
            "sidecar_ports",
            multiple=True,
            metavar="[NAME=]PORT",
            help="With --mesh: the sidecar's inbound port.  [default: --port plus 10000]",
        ),
        click.option(
            "--envoy", default="", metavar="FILE", help="With --mesh: path to the Envoy binary."
        ),
        envoy_options("With --mesh: "),
        click.option(
            "--trace-to",
            default="",
            metavar="URL",
            help="With --mesh: trace collector, such as http://HOST:4317 (OTLP) or "
            "http://HOST:9411/api/v2/spans (Zipkin).",
        ),
        click.option(
            "--trace-sample",
            type=click.FloatRange(0, 100),
            metavar="PERCENT",
            help="With --trace-to: percentage of requests to trace.  [default: 100]",
        ),
        click.option(
            "--access-log",
            default="",
            metavar="FILE",
            help="With --mesh: write a JSON access log to FILE, or to standard output if FILE is "
            "-.",
        ),
        click.option(
            "--credentials",
            default="",
            metavar="DIR",
            help="With --mesh: directory of the client certificates and keys that DestinationRules "
            "may name, laid out as NAMESPACE/NAME/FILE.",
        ),
        click.option(
            "--metrics-listen",
            default="",
            metavar="IP:PORT",
            help="With --mesh: serve Prometheus request metrics at /metrics on this address.",
        ),
    )
    agent_wide_options = ("metrics_listen",)
    examples = (
        "kvstore agent run --service order --port 8080 --mesh --upstreams payment,cart -- ./order",
        "kvstore agent run --service cart --port 8080 --mesh --transparent --run-as cart -- ./cart",
    )

    def apply_options(self, config: AgentConfig, options: Mapping[str, Any]) -> AgentConfig:
        # --mesh cannot be combined with a file, so it applies to the only service.
        if config.services and (mesh := _mesh_from_options(options, config.services[0].ports)):
            config = replace(config, services=(replace(config.services[0], mesh=mesh),))
        return replace(config, metrics_listen=options["metrics_listen"] or config.metrics_listen)

    def read_agent_fields(self, config: AgentConfig, fields: Fields) -> AgentConfig:
        return replace(
            config,
            one_envoy=fields.take("one_envoy", lambda node: node.flag(), False),
            metrics_listen=fields.take("metrics_listen", lambda node: node.text(), ""),
        )

    def read_service_fields(self, service: ServiceConfig, fields: Fields) -> ServiceConfig:
        if "mesh" not in fields:
            return service
        return replace(service, mesh=fields.take("mesh", partial(_read_mesh, service.ports)))

    def prepare_process(self, config: AgentConfig) -> None:
        transparent = (each for each in config.services if each.mesh and each.mesh.transparent)
        if any(not (each.command or config.command) for each in transparent):
            from kvstore.extensions.mesh.agent.transparent.shared_namespace import join_group

            with suppress(PermissionError):  # reported when the sidecar installs its rules
                join_group()

    def check(self, config: AgentConfig) -> None:
        if config.metrics_listen:
            parse_listen(config.metrics_listen)
            if not any(each.mesh for each in config.services):
                raise ConfigError("--metrics-listen requires --mesh: it serves sidecar metrics")
        if config.one_envoy:
            if not config.stop_with_agent:
                raise ConfigError(
                    "one_envoy cannot be combined with --no-stop-with-agent: the shared Envoy "
                    "gets its configuration through the agent"
                )
            _check_one_envoy([each for each in config.services if each.mesh])
        for each in config.services:
            has_command = bool(each.command or config.command)
            if each.mesh:
                _check_open_ports(each, each.mesh, has_command=has_command)
            if each.mesh and each.mesh.transparent:
                if not config.stop_with_agent:
                    raise ConfigError(
                        "--transparent cannot be combined with --no-stop-with-agent: the "
                        "application has no network access without the agent"
                    )
                if has_command and not config.account_of(each):
                    raise ConfigError(
                        f"{each.service}: --transparent requires --run-as, because with the "
                        "agent's privileges the application could bypass its sidecar; give it a "
                        "user of its own, such as --run-as 1500:1500"
                    )
            elif each.mesh and each.address and not has_command:
                raise ConfigError(
                    f"{each.service}: a sidecar must run on the same host as its application; "
                    "omit the address, or let the agent start the application"
                )
        sharing = [each for each in config.services if not each.command] if config.command else []
        if len(sharing) > 1 and any(each.mesh for each in sharing):
            raise ConfigError(
                f"the services {', '.join(each.service for each in sharing)} share a command, "
                "which can have only one sidecar; make them ports of one service, or give each "
                "its own command"
            )

    async def proxies(self, config: AgentConfig, client: AsyncClient) -> ProxyGroup | None:
        if not any(each.mesh or each.edge for each in config.services):
            return None
        from kvstore.extensions.mesh.agent.proxies import Envoys

        return await Envoys.prepare(config, client)


ADDON: Final = _Sidecars()


# ---- options and file fields ---------------------------------------------------------------


def _mesh_from_options(options: Mapping[str, Any], ports: Mapping[str, int]) -> MeshConfig | None:
    sample = options["trace_sample"]
    if sample is not None and not options["trace_to"]:
        raise ConfigError("--trace-sample requires --trace-to")
    if not options["mesh"]:
        for name in _MESH_OPTIONS:
            if options[name]:
                flag = name.removesuffix("s") if name.startswith("sidecar") else name
                raise ConfigError(f"--{flag.replace('_', '-')} requires --mesh")
        return None
    from kvstore.extensions.mesh.agent.sidecar.upstreams import check_mesh

    host_ports = options["host_ports"]
    mesh = MeshConfig(
        calls=options["upstreams"],
        ports=parse_flag("--sidecar-port", parse_ports, options["sidecar_ports"]),
        envoy=options["envoy"],
        trace_to=options["trace_to"],
        trace_sample=100.0 if sample is None else sample,
        access_log=options["access_log"],
        credentials=options["credentials"],
        share=envoy_config(options),
        allow_plaintext=options["allow_plaintext"],
        transparent=options["transparent"],
        exclude_inbound_ports=parse_flag(
            "--exclude-inbound-ports", parse_excluded_ports, options["exclude_inbound_ports"]
        ),
        host_ports=parse_flag("--host-ports", parse_host_ports, host_ports) if host_ports else None,
    )
    return check_mesh(mesh, ports)


def _read_mesh(ports: Mapping[str, int], node: SourceNode) -> MeshConfig:
    """Parses the `mesh:` field, which may be empty."""
    from kvstore.agent.config_file import read_ports
    from kvstore.base.parsing.strict_yaml import Fields, SourceNode
    from kvstore.extensions.mesh.agent.sidecar.upstreams import check_mesh

    if node.is_empty:
        return MeshConfig()
    defaults = EnvoyConfig()
    fields = Fields(node)
    mesh = MeshConfig(
        calls=fields.take("calls", SourceNode.strings, ()),
        ports=fields.take("ports", read_ports, {}),
        envoy=fields.take("envoy", SourceNode.text, ""),
        trace_to=fields.take("trace_to", SourceNode.text, ""),
        trace_sample=fields.take("trace_sample", SourceNode.decimal, 100.0),
        access_log=fields.take("access_log", SourceNode.text, ""),
        credentials=fields.take("credentials", SourceNode.text, ""),
        share=EnvoyConfig(
            threads=fields.take("envoy_threads", _positive, defaults.threads),
            connections=fields.take("envoy_connections", _positive, defaults.connections),
            memory_bytes=fields.take(
                "envoy_memory", lambda it: envoy_memory(it.text()), defaults.memory_bytes
            ),
        ),
        allow_plaintext=fields.take("allow_plaintext", SourceNode.flag, False),
        transparent=fields.take("transparent", SourceNode.flag, False),
        exclude_inbound_ports=fields.take(
            "exclude_inbound_ports", lambda it: parse_excluded_ports(it.strings()), ()
        ),
        host_ports=fields.take("host_ports", _host_ports) if "host_ports" in fields else None,
    )
    fields.finish()
    return check_mesh(mesh, ports)


def _positive(node: SourceNode) -> int:
    number = node.number()
    if number < 1:
        raise node.error(f"must be at least 1, got {number}")
    return number


def _host_ports(node: SourceNode) -> tuple[int, ...]:
    return parse_host_ports(node.strings())


# ---- validation ----------------------------------------------------------------------------


def _check_open_ports(service: ServiceConfig, mesh: MeshConfig, *, has_command: bool) -> None:
    """Checks that the sidecar can enforce its port settings. Raises ConfigError."""
    if mesh.host_ports is not None and not (mesh.transparent and has_command):
        raise ConfigError(f"{service.service}: --host-ports requires --transparent and a COMMAND")
    if mesh.exclude_inbound_ports and (has_command or not mesh.transparent):
        raise ConfigError(
            f"{service.service}: --exclude-inbound-ports requires --transparent without a COMMAND, "
            "as in a sidecar container; otherwise name each port with --port"
        )
    proxied = (*service.ports.values(), *mesh.ports.values(), LISTEN_PORT)
    for each in mesh.exclude_inbound_ports:
        if each.protocol == "tcp" and each.port in proxied:
            raise ConfigError(
                f"{service.service}: cannot exclude port {each.port}, which the sidecar handles; "
                "remove it from --exclude-inbound-ports"
            )


def _check_one_envoy(services: Sequence[ServiceConfig]) -> None:
    """Checks that these services can share one Envoy. Raises ConfigError."""
    if not services:
        raise ConfigError("one_envoy: no service has a sidecar; add `mesh:` to at least one")
    settings: dict[object, str] = {}
    ports: dict[int, str] = {}
    for each in services:
        assert each.mesh
        if each.mesh.transparent:
            raise ConfigError(
                f"one_envoy: {each.service} uses transparent proxying, which requires a dedicated "
                "Envoy; remove either one_envoy or mesh.transparent"
            )
        if each.mesh.trace_to.rstrip("/").endswith("/spans"):
            raise ConfigError(
                f"one_envoy: Zipkin spans cannot carry the service name of {each.service}; use an "
                "OTLP collector, such as http://127.0.0.1:4317"
            )
        settings[each.mesh.envoy, each.mesh.share] = each.service
        for port in each.ports.values():
            if port in ports:
                both = f"{ports[port]} and {each.service}"
                raise ConfigError(f"one_envoy: {both} both use port {port}")
            ports[port] = each.service
    if len(settings) > 1:
        raise ConfigError(
            f"one_envoy: {' and '.join([*settings.values()][:2])} have different Envoy settings; "
            "use the same envoy, envoy_threads, envoy_connections and envoy_memory for all "
            "services"
        )


# ---- ports --------------------------------------------------------------------------------------
# Parses and validates the ports that a transparent sidecar leaves open.


def parse_excluded_ports(values: Iterable[str]) -> tuple[OpenPort, ...]:
    """Parses lists such as `9090,53/udp`. Raises ConfigError."""
    ports = []
    for text in _items(values):
        match = re.fullmatch(r"([0-9]{1,6})(?:/(tcp|udp))?", text)
        if not match:
            raise ConfigError(
                f"invalid port {text!r:.80}: use PORT or PORT/udp, such as 9090,53/udp"
            )
        ports.append(OpenPort(check_port(int(match[1])), match[2] or "tcp"))
    return tuple(dict.fromkeys(ports))


def parse_host_ports(values: Iterable[str]) -> tuple[int, ...]:
    """Parses lists such as `5432,6379`, or `none`. Raises ConfigError."""
    items = _items(values)
    if items == ["none"]:
        return ()
    for text in items:
        if not re.fullmatch(r"[0-9]{1,6}", text):
            raise ConfigError(
                f"invalid port {text!r:.80}: use TCP ports such as 5432,6379, or none"
            )
    return tuple(dict.fromkeys(check_port(int(each)) for each in items))


def _items(values: Iterable[str]) -> list[str]:
    return [each.strip() for text in values for each in text.split(",")]
