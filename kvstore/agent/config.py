"""The agent's configuration types, and parsers and validation for their values."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import shlex
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.agent import limits
from kvstore.base.extension import declared
from kvstore.base.parsing.go_values import BadValueError, parse_duration
from kvstore.model.checks.addresses import BadAddressError
from kvstore.model.checks.addresses import split_address as split_host_and_ports
from kvstore.model.checks.limits import DEFAULT_TIMEOUT_S
from kvstore.model.checks.spec import (
    BadCheckError,
    Check,
    CommandProbe,
    GrpcProbe,
    HttpProbe,
    Probe,
    TcpProbe,
    TtlProbe,
    distinct,
    validate,
)
from kvstore.model.limits import CHECKS_MAX, DURATION_MAX_S, INSTANCE_ID_CHARS_MAX


class ConfigError(ValueError):
    """The agent's configuration is invalid. The message gives the problem and its location."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EnvoyConfig:
    """Resource limits for an Envoy."""

    threads: int = limits.ENVOY_THREADS
    connections: int = limits.ENVOY_CONNECTIONS
    """Limit on concurrent downstream connections."""
    memory_bytes: int = limits.ENVOY_HEAP_BYTES
    """Near this limit, Envoy shrinks its heap and then responds to new requests with 503."""


class OpenPort(NamedTuple):
    """A port that a transparent sidecar's firewall leaves open."""

    port: int
    protocol: str = "tcp"
    ip: str = ""
    """Empty for all addresses."""


class Account(NamedTuple):
    """The operating system user that an application runs as."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    home: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MeshConfig:
    """Sidecar settings for one application."""

    calls: tuple[str, ...] = ()
    """Upstream services, such as `payment`, `payment.shop` or `payment:9090`."""
    ports: Mapping[str, int] = field(default_factory=dict)
    """Inbound sidecar ports by application port name. Missing ones are allocated automatically."""
    envoy: str = ""
    """Path to the Envoy binary. If empty, it is located automatically."""
    trace_to: str = ""
    """URL of the trace collector. If empty, tracing is disabled."""
    trace_sample: float = 100.0
    """Percentage of requests to trace, unless the caller has made a sampling decision."""
    access_log: str = ""
    """Access log file, or `-` for standard output. If empty, access logging is disabled."""
    credentials: str = ""
    """Optional directory of the client certificates that DestinationRules may name."""
    share: EnvoyConfig = EnvoyConfig()
    transparent: bool = False
    """Whether all of the application's connections are intercepted by the sidecar."""
    exclude_inbound_ports: tuple[OpenPort, ...] = ()
    """Container ports that clients may reach without going through the sidecar."""
    host_ports: tuple[int, ...] | None = None
    """Host ports that a transparent application may connect to. If unset, it may connect to
    none."""
    allow_plaintext: bool = False
    """Whether the sidecar runs without mutual TLS if the cluster issues it no certificate."""


class ListenAddress(NamedTuple):
    """A gateway's listen address."""

    ip: str
    port: int
    is_secure: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayConfig:
    """Gateway settings."""

    listen: tuple[ListenAddress, ...]
    certificate: str = ""
    """Certificate file for the TLS listeners."""
    key: str = ""
    is_open: bool = False
    """Whether requests need no API key, unless a policy requires one."""
    allows_without_cluster: bool = False
    """Whether to allow requests when no member is available to verify their API key."""
    dns_zone: str = "kv.local"
    """The cluster's DNS zone, as in `payment.lb.kv.local`."""
    published: tuple[str, ...] | None = ()
    """The services that have a built-in host name, such as `shop/payment`. None means all."""
    trusted_namespaces: tuple[str, ...] | None = None
    """The other namespaces whose backends may be on the gateway's host. None means all."""
    tcp_ports: range = range(0)
    """Ports for non-HTTP services, one per service. If empty, they are not exposed."""
    envoy: str = ""
    """Path to the Envoy binary. If empty, it is located automatically."""
    trace_to: str = ""
    trace_sample: float = 100.0
    access_log: str = ""
    credentials: str = ""
    """Optional directory of the certificates that resources refer to by name."""
    share: EnvoyConfig = EnvoyConfig()
    trusted_hops: int | None = None
    """Number of proxies in front whose `x-forwarded-for` is trusted. None uses the mesh
    settings."""
    takes_proxy_protocol: bool = False
    """Whether connections start with a PROXY protocol header."""
    headers_kib: int = 0
    """Maximum size of a request's headers. 0 uses Envoy's default of 60."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceConfig:
    """An instance to register."""

    service: str
    ports: Mapping[str, int]
    """Ports by name. The first is the primary port."""
    namespace: str = "default"
    id: str = ""
    """If empty, a stable ID is derived from the service, host and port."""
    is_id_derived: bool = field(default=False, kw_only=True)
    """Whether `default_id` generated the ID. Only then may the agent change it to avoid a
    collision."""
    address: str = ""
    """If empty, the local address used to reach the cluster."""
    ttl_s: int = limits.DEFAULT_TTL_S
    grace_s: int = limits.DEFAULT_GRACE_S
    drain_s: float = limits.DEFAULT_DRAIN_S
    """Maximum time to wait for clients to acknowledge the deregistration."""
    zone: str = ""
    region: str = ""
    version: str = ""
    weight: int = 1
    tags: tuple[str, ...] = ()
    metadata: Mapping[str, str] = field(default_factory=dict)
    checks: tuple[Check, ...] = ()
    external_checks: tuple[str, ...] = ()
    """Names of the checks whose results the application reports to the cluster itself."""
    shared_checks: tuple[str, ...] = ()
    """Names of the host's checks, which run once for all services that have them."""
    maintenance_grace_s: int = 0
    """How long an instance that is out of service outlasts the agent, for the next start."""
    down_until_passing: bool = False
    """Whether a check that has never passed is DOWN, as in Consul, instead of keeping the instance
    STARTING."""
    extra: Mapping[str, Any] = field(default_factory=dict)
    """Additional JSON fields of the instance's record."""
    command: tuple[str, ...] = ()
    """The service's own command. If empty, the agent's command applies, if any."""
    mesh: MeshConfig | None = None
    """None if the service has no sidecar."""
    edge: GatewayConfig | None = None
    """Set if the service is a gateway."""
    run_as: Account | None = None
    """User for the service's own command and checks. None uses the agent-wide setting."""

    @property
    def port(self) -> int:
        """The primary port."""
        return next(iter(self.ports.values()))


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterConfig:
    """Connection settings. Empty fields come from flags and environment variables."""

    endpoints: tuple[str, ...] = ()
    cacert: str = ""
    cert: str = ""
    key: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentLogin:
    """The agent's credentials. The files are reread on each login."""

    user: str = ""
    password_file: Path | None = None
    token_file: Path | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentConfig:
    """The complete configuration of an agent."""

    services: tuple[ServiceConfig, ...]
    cluster: ClusterConfig = field(default_factory=ClusterConfig)
    command: tuple[str, ...] = ()
    """Command shared by the services that have none of their own. May be empty."""
    stop_timeout_s: float = limits.DEFAULT_STOP_TIMEOUT_S
    stop_with_agent: bool = True
    """Whether the kernel stops the applications if the agent is killed (Linux only)."""
    restart: bool = False
    """Whether to restart an application that exits, instead of shutting down."""
    one_envoy: bool = False
    """Whether all sidecars share one Envoy process."""
    metrics_listen: str = ""
    """Address for the sidecars' metrics endpoint, such as `127.0.0.1:9100`. Empty disables it."""
    login: AgentLogin | None = None
    """None uses the credentials from flags or the environment."""
    run_as: Account | None = None
    """Default user for applications and their checks. None keeps the agent's user."""
    drop_credentials: bool = True
    """Whether to remove the agent's credentials from the environment of applications and checks."""

    def account_of(self, service: ServiceConfig) -> Account | None:
        """Returns the user of a service's application and checks, or None for the agent's."""
        return service.run_as or self.run_as


# ---- single values -------------------------------------------------------------------------

_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_NOT_IN_ID: Final = re.compile(r"[^A-Za-z0-9._:-]+")


def check_label(text: str) -> str:
    """Validates a DNS label. Raises ConfigError."""
    if not _LABEL.fullmatch(text):
        raise ConfigError(
            f"invalid name {text!r:.80}: use up to 63 lowercase letters, digits and inner hyphens"
        )
    return text


def check_port(number: int) -> int:
    """Validates a port number. Raises ConfigError."""
    if not 1 <= number <= 65_535:
        raise ConfigError(f"invalid port {number}: must be between 1 and 65535")
    return number


def check_seconds(text: str, *, minimum: float = 0.0, integer: bool = False) -> float:
    """Parses a duration such as 10s into seconds. Raises ConfigError."""
    try:
        seconds = parse_duration(text)
    except BadValueError as error:
        raise ConfigError(str(error)) from None
    if not minimum <= seconds <= DURATION_MAX_S:
        raise ConfigError(f"{text} is too {'short' if seconds < minimum else 'long'}")
    if integer and seconds != int(seconds):
        raise ConfigError(f"{text} is not a whole number of seconds")
    return seconds


def default_id(service: str, host: str, port: int) -> str:
    """Returns an instance ID that is stable across restarts, so that a restart replaces the old
    registration."""
    return f"{service}-{_NOT_IN_ID.sub('-', host) or 'host'}-{port}"[-INSTANCE_ID_CHARS_MAX:]


def suffixed_id(id_: str, suffix: str) -> str:
    """Returns a variant of an instance ID. The suffix may be any string, such as a version."""
    return f"{id_}-{_NOT_IN_ID.sub('-', suffix)}"[-INSTANCE_ID_CHARS_MAX:]


def split_address(config: ServiceConfig) -> ServiceConfig:
    """Moves the port of a `host:port` address into the service's ports. Raises ConfigError."""
    try:
        address, ports = split_host_and_ports(config.address, config.ports)
    except BadAddressError as error:
        raise ConfigError(str(error)) from None
    return replace(config, address=address, ports=ports)


def detect_local_address(endpoints: Iterable[str]) -> str:
    """Returns the local IP address used to reach the first routable endpoint. Raises
    ConfigError."""
    from kvstore.client.transport.endpoints import outgoing_address, parse_endpoints

    targets = [each.target for each in parse_endpoints(endpoints)]
    with contextlib.suppress(ValueError):
        return outgoing_address(*targets)
    raise ConfigError("cannot detect this host's address: no route to any endpoint; set --address")


def parse_flag(flag: str, parse: Callable[..., Any], *values: Any, **limits: Any) -> Any:
    """Parses a flag's value with `parse`, and prefixes any ConfigError message with the flag
    name."""
    try:
        return parse(*values, **limits)
    except ConfigError as error:
        raise ConfigError(f"{flag}: {error}") from None


def parse_ports(values: Iterable[str]) -> dict[str, int]:
    """Parses ports such as `8080` or `http=8080`. Raises ConfigError."""
    ports: dict[str, int] = {}
    for text in values:
        name, has_name, number = text.rpartition("=")
        if not re.fullmatch(r"[0-9]{1,6}", number):
            raise ConfigError(f"invalid port {text!r:.80}: use a form like 8080 or http=8080")
        name = check_label(name) if has_name else "main"
        if name in ports:
            raise ConfigError(f"duplicate port name {name}; name each port with NAME=PORT")
        ports[name] = check_port(int(number))
    return ports


def parse_listen(text: str) -> tuple[str, int]:
    """Parses an IP address and port such as `127.0.0.1:9100`. Raises ConfigError."""
    ip, _, port = text.rpartition(":")
    ip = ip.removeprefix("[").removesuffix("]")
    try:
        ipaddress.ip_address(ip)
    except ValueError:
        port = ""
    if not re.fullmatch(r"[0-9]{1,6}", port):
        raise ConfigError(f"invalid address {text!r:.80}: use IP:PORT, such as 127.0.0.1:9100")
    return ip, check_port(int(port))


def parse_pairs(values: Iterable[str]) -> dict[str, str]:
    """Parses `key=value` pairs. Raises ConfigError."""
    pairs = {}
    for text in values:
        name, equals, value = text.partition("=")
        if not equals or not name:
            raise ConfigError(f"{text!r:.80} is not key=value")
        pairs[name] = value
    return pairs


def parse_probe(text: str) -> Probe:
    """Parses a --check value. Raises ConfigError.

    The forms are `http://…`, `https://…`, `/path`, `tcp://host:port`, `tcp`,
    `grpc://host:port/service`, `grpc`, `cmd:program arguments` and `ttl:30s:/path`. A bare path,
    `tcp` or `grpc` targets the instance's own address and primary port.
    """
    kind, colon, rest = text.partition(":")
    if text.startswith("/") or kind in ("http", "https"):
        return HttpProbe(text)
    if kind == "tcp":
        return TcpProbe(rest.removeprefix("//"))
    if kind == "grpc":
        target, _, service = rest.removeprefix("//").partition("/")
        return GrpcProbe(target, service)
    if kind == "cmd" and colon:
        try:
            return CommandProbe(tuple(shlex.split(rest)))
        except ValueError as error:
            raise ConfigError(f"cannot parse the command {rest!r:.80}: {error}") from None
    if kind == "ttl" and colon:
        seconds, _, path = rest.partition(":")
        return TtlProbe(path, check_seconds(seconds))
    raise ConfigError(
        f"invalid check {text!r:.80}: use http://…, /path, tcp://host:port, "
        "grpc://host:port/service, cmd:PROGRAM or ttl:30s:FILE"
    )


def make_check(
    probe: Probe, *, name: str = "", interval_s: float, timeout_s: float | None, up: int, down: int
) -> Check:
    """Builds and validates a check with the thresholds `up` and `down`. Raises ConfigError."""
    check = Check(
        probe=probe,
        name=name,
        interval_s=interval_s,
        timeout_s=min(DEFAULT_TIMEOUT_S, interval_s) if timeout_s is None else timeout_s,
        healthy_after=up,
        unhealthy_after=down,
    )
    try:
        return validate(check, interval_min_s=limits.CHECK_INTERVAL_MIN_S)
    except BadCheckError as error:
        raise ConfigError(str(error)) from None


def distinct_checks(checks: Iterable[Check]) -> tuple[Check, ...]:
    """Returns one service's checks with unique names. Raises ConfigError."""
    try:
        unique = distinct(checks)
    except BadCheckError as error:
        raise ConfigError(str(error)) from None
    if len(unique) > CHECKS_MAX:
        raise ConfigError(f"too many checks: {len(unique)} (maximum {CHECKS_MAX})")
    return unique


def check_commands(config: AgentConfig) -> None:
    """Validates the combination of commands and other settings. Raises ConfigError.

    Must be called before default addresses are filled in.
    """
    if config.restart and not (config.command or any(each.command for each in config.services)):
        raise ConfigError("restart requires a command: the agent starts no process")
    _check_confinement(config)
    for addon in declared("agent"):
        addon.check(config)


def _check_confinement(config: AgentConfig) -> None:
    """Checks that each user applies to some process. Raises ConfigError."""

    def has_process(service: ServiceConfig) -> bool:
        probes = (check.probe for check in service.checks)
        return bool(service.command) or any(isinstance(each, CommandProbe) for each in probes)

    for each in config.services:
        if each.run_as and not each.command and (config.command or not has_process(each)):
            raise ConfigError(
                f"{each.service}: run_as requires a command in the same service; for a shared "
                "command, set run_as at the top of the file"
            )
    if (
        config.services
        and config.run_as
        and not (config.command or any(map(has_process, config.services)))
    ):
        raise ConfigError(
            "--run-as requires a COMMAND or a cmd: check; the agent starts no process"
        )
