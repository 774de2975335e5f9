"""The configuration of an agent: services, programs, times; and how a command line writes it."""

from __future__ import annotations

import ipaddress
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.agent import limits
from kvstore.agent.envoy.limits import CONNECTIONS_MAX, HEAP_BYTES_MAX, WORKERS
from kvstore.agent.transparent.limits import LISTEN_PORT
from kvstore.base.values import BadValueError, parse_duration, parse_size
from kvstore.model.checks.limits import CHECKS_MAX, DEFAULT_TIMEOUT_S
from kvstore.model.checks.places import BadPlace, place
from kvstore.model.checks.spec import (
    BadCheck,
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
from kvstore.model.limits import DURATION_MAX_S, INSTANCE_ID_CHARS_MAX

__all__ = (
    "Account",
    "AgentConfig",
    "AgentLogin",
    "BadConfig",
    "ClusterConfig",
    "EdgeConfig",
    "EnvoyConfig",
    "Listen",
    "MeshConfig",
    "OpenPort",
    "ServiceConfig",
    "check_label",
    "check_port",
    "check_programs",
    "check_seconds",
    "default_id",
    "distinct_checks",
    "envoy_memory",
    "make_check",
    "parse_listen",
    "parse_pairs",
    "parse_ports",
    "parse_probe",
    "placed",
    "suffixed_id",
)


class BadConfig(ValueError):  # noqa: N818 - what it says of a value
    """The agent cannot do what it was configured to do; the text says what is wrong, and where."""


def _nothing() -> dict[str, str]:
    return {}


def _no_ports() -> dict[str, int]:
    return {}


@dataclass(frozen=True, slots=True, kw_only=True)
class EnvoyConfig:
    """How much of its machine an Envoy may use."""

    threads: int = WORKERS
    connections: int = CONNECTIONS_MAX
    memory_bytes: int = HEAP_BYTES_MAX


def envoy_memory(text: str) -> int:
    """Reads the memory of an Envoy, such as `512MiB`. Raises BadConfig."""
    try:
        size = parse_size(text)
    except BadValueError as error:
        raise BadConfig(str(error)) from None
    if size < limits.ENVOY_BYTES_MIN:
        raise BadConfig(f"{text} is too little for Envoy; it needs 64MiB at the least")
    return size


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
    """A sidecar for one program."""

    calls: tuple[str, ...] = ()
    """What the program calls: `payment`, `payment.shop`, `payment:9090`."""
    ports: Mapping[str, int] = field(default_factory=_no_ports)
    """Where others reach the program, by the names of its ports; the rest is chosen."""
    envoy: str = ""
    """Envoy's program; empty: it is looked for."""
    trace_to: str = ""
    """The collector that gets a span of each request; empty: there are none."""
    trace_sample: float = 100.0
    """The percentage of the requests that are traced, if no caller has decided about them."""
    access_log: str = ""
    """A file with a line for each request, or `-`, standard output; empty: there is none."""
    share: EnvoyConfig = EnvoyConfig()
    transparent: bool = False
    """All connections of the program pass the sidecar, whatever it knows."""
    exclude_inbound_ports: tuple[OpenPort, ...] = ()
    """Ports of a container that clients may reach without passing the sidecar."""
    host_ports: tuple[int, ...] | None = None
    """The host's ports that a transparent application may connect to; None: all that do not belong
    to other workloads."""


class Listen(NamedTuple):
    """Where a gateway takes connections."""

    ip: str
    port: int
    is_secure: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class EdgeConfig:
    """A gateway: an Envoy without a program."""

    listen: tuple[Listen, ...]
    certificate: str = ""
    """A file, for the addresses that are secure."""
    key: str = ""
    is_open: bool = False
    """Nobody needs a key, unless a document wants one."""
    allows_without_cluster: bool = False
    """Whether a call passes when no member says whether its key is good."""
    dns_zone: str = "kv.local"
    """The end of the cluster's names: services are called as `payment.lb.kv.local`."""
    tcp_ports: range = range(0)
    """The ports for services that speak no HTTP, one for each; empty: they get none."""
    envoy: str = ""
    """Envoy's program; empty: it is looked for."""
    trace_to: str = ""
    trace_sample: float = 100.0
    access_log: str = ""
    credentials: str = ""
    """A folder with the certificates that documents call by a name; empty: there is none."""
    share: EnvoyConfig = EnvoyConfig()
    trusted_hops: int | None = None
    """So many proxies stand in front of it, and say who calls (`x-forwarded-for`). None: as the
    settings of the mesh say."""
    takes_proxy_protocol: bool = False
    """Whether connections begin with a line that says who calls."""
    headers_kib: int = 0
    """The most that the headers of a request may have; 0: Envoy's 60."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceConfig:
    """One instance to be registered."""

    service: str
    ports: Mapping[str, int]
    """By name; the first is the main one."""
    namespace: str = "default"
    id: str = ""
    """Empty: made of the service, the host and the port, so that it is the same every time."""
    is_id_derived: bool = field(default=False, kw_only=True)
    """Whether `default_id` made the ID. Only then may the agent change it to avoid a collision."""
    address: str = ""
    """Empty: the address of this machine from which the cluster is reached."""
    ttl_s: int = limits.DEFAULT_TTL_S
    grace_s: int = limits.DEFAULT_GRACE_S
    drain_s: float = limits.DEFAULT_DRAIN_S
    """How long it waits at its end until its users know that it is gone."""
    zone: str = ""
    region: str = ""
    version: str = ""
    weight: int = 1
    tags: tuple[str, ...] = ()
    metadata: Mapping[str, str] = field(default_factory=_nothing)
    checks: tuple[Check, ...] = ()
    command: tuple[str, ...] = ()
    """Its own program; empty: that of the agent, if it has one."""
    mesh: MeshConfig | None = None
    """None: it has no sidecar."""
    edge: EdgeConfig | None = None
    """Given: it is a gateway."""
    run_as: Account | None = None
    """The user of its own command and of its checks; None: as the agent's configuration says."""

    @property
    def port(self) -> int:
        """The main port."""
        return next(iter(self.ports.values()))


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterConfig:
    """How the cluster is reached; flags and variables say what is empty here."""

    endpoints: tuple[str, ...] = ()
    cacert: str = ""
    cert: str = ""
    key: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentLogin:
    """By whom the agent is logged in. The files are read at each login."""

    user: str = ""
    password_file: Path | None = None
    token_file: Path | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentConfig:
    """The whole configuration of one agent."""

    services: tuple[ServiceConfig, ...]
    cluster: ClusterConfig = field(default_factory=ClusterConfig)
    command: tuple[str, ...] = ()
    """The program behind the services that have none of their own; empty: none is started."""
    stop_timeout_s: float = limits.DEFAULT_STOP_TIMEOUT_S
    stop_with_agent: bool = True
    """The kernel ends the programs when the agent is killed (Linux)."""
    restart: bool = False
    """A program that ends is started again, and the others go on."""
    one_envoy: bool = False
    """All programs with a sidecar share one Envoy."""
    metrics_listen: str = ""
    """Where the figures of the sidecars are served, as `127.0.0.1:9100`; empty: nowhere."""
    login: AgentLogin | None = None
    """None: the command line and the environment say it."""
    run_as: Account | None = None
    """The default user of applications and their checks; None: the agent's."""
    drop_credentials: bool = False
    """Whether applications and checks start without the variables that hold the agent's login."""


# ---- single values -------------------------------------------------------------------------

_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_NOT_IN_ID: Final = re.compile(r"[^A-Za-z0-9._:-]+")


def check_label(text: str) -> str:
    """A name that can stand in DNS. Raises BadConfig."""
    if not _LABEL.fullmatch(text):
        raise BadConfig(
            f"{text!r:.80} is not a name: use up to 63 lower-case letters, digits and inner hyphens"
        )
    return text


def check_port(number: int) -> int:
    """A TCP port. Raises BadConfig."""
    if not 1 <= number <= 65_535:
        raise BadConfig(f"{number} is not a port: 1 to 65535 are")
    return number


def check_seconds(text: str, *, least: float = 0.0, whole: bool = False) -> float:
    """Seconds of a duration such as 10s. Raises BadConfig."""
    try:
        seconds = parse_duration(text)
    except BadValueError as error:
        raise BadConfig(str(error)) from None
    if not least <= seconds <= DURATION_MAX_S:
        raise BadConfig(f"{text} is too {'short' if seconds < least else 'long'}")
    if whole and seconds != int(seconds):
        raise BadConfig(f"{text} is not a whole number of seconds")
    return seconds


def default_id(service: str, host: str, port: int) -> str:
    """The id is the same at every start on this host, so that a restart takes its own place
    again."""
    return f"{service}-{_NOT_IN_ID.sub('-', host) or 'host'}-{port}"[-INSTANCE_ID_CHARS_MAX:]


def suffixed_id(id_: str, suffix: str) -> str:
    """Returns a variant of an instance ID. The suffix may be any string, such as a version."""
    return f"{id_}-{_NOT_IN_ID.sub('-', suffix)}"[-INSTANCE_ID_CHARS_MAX:]


def placed(config: ServiceConfig) -> ServiceConfig:
    """Separates the address from a port that was written behind it. Raises BadConfig."""
    try:
        address, ports = place(config.address, config.ports)
    except BadPlace as error:
        raise BadConfig(str(error)) from None
    return replace(config, address=address, ports=ports)


def parse_ports(texts: Iterable[str]) -> dict[str, int]:
    """Ports as `8080` or `http=8080`. Raises BadConfig."""
    ports: dict[str, int] = {}
    for text in texts:
        name, named, number = text.rpartition("=")
        if not re.fullmatch(r"[0-9]{1,6}", number):
            raise BadConfig(f"{text!r:.80} is not a port such as 8080 or http=8080")
        name = check_label(name) if named else "main"
        if name in ports:
            raise BadConfig(f"there are two ports called {name}; write NAME=PORT")
        ports[name] = check_port(int(number))
    return ports


def parse_listen(text: str) -> tuple[str, int]:
    """An IP address and a port, as `127.0.0.1:9100`. Raises BadConfig."""
    ip, _, port = text.rpartition(":")
    ip = ip.removeprefix("[").removesuffix("]")
    try:
        ipaddress.ip_address(ip)
    except ValueError:
        port = ""
    if not re.fullmatch(r"[0-9]{1,6}", port):
        raise BadConfig(f"{text!r:.80} is not an IP address with a port, such as 127.0.0.1:9100")
    return ip, check_port(int(port))


def parse_pairs(texts: Iterable[str]) -> dict[str, str]:
    """Metadata as `key=value`. Raises BadConfig."""
    pairs = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not equals or not name:
            raise BadConfig(f"{text!r:.80} is not key=value")
        pairs[name] = value
    return pairs


def parse_probe(text: str) -> Probe:
    """What a check asks, as on a command line. Raises BadConfig.

    `http://…`, `https://…`, `/path`, `tcp://host:port`, `tcp`, `grpc://host:port/service`,
    `grpc`, `cmd:program arguments`, `ttl:30s:/path`; a path, `tcp` and `grpc` alone mean the
    instance's own address and main port.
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
            raise BadConfig(f"the command {rest!r:.80} cannot be read: {error}") from None
    if kind == "ttl" and colon:
        seconds, _, path = rest.partition(":")
        return TtlProbe(path, check_seconds(seconds))
    raise BadConfig(
        f"{text!r:.80} is not a check: write http://…, /path, tcp://host:port, "
        "grpc://host:port/service, cmd:PROGRAM or ttl:30s:FILE"
    )


def make_check(
    probe: Probe, *, name: str = "", interval_s: float, timeout_s: float | None, up: int, down: int
) -> Check:
    """A check that can be run; `up` and `down` are its thresholds. Raises BadConfig."""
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
    except BadCheck as error:
        raise BadConfig(str(error)) from None


def distinct_checks(checks: Iterable[Check]) -> tuple[Check, ...]:
    """The checks of one service, each with a title of its own. Raises BadConfig."""
    try:
        found = distinct(checks)
    except BadCheck as error:
        raise BadConfig(str(error)) from None
    if len(found) > CHECKS_MAX:
        raise BadConfig(f"there are {len(found)} checks; {CHECKS_MAX} are allowed")
    return found


def check_programs(config: AgentConfig) -> None:
    """Checks that the sidecars can be what they have to: one beside each program, on this machine.
    Call this before addresses are completed. Raises BadConfig."""
    if config.metrics_listen:
        parse_listen(config.metrics_listen)
        if not any(each.mesh for each in config.services):
            raise BadConfig("--metrics-listen goes with --mesh: it tells the sidecars' figures")
    if config.restart and not (config.command or any(each.command for each in config.services)):
        raise BadConfig("restart: the agent runs no program that it could start again")
    if config.one_envoy:
        if not config.stop_with_agent:
            raise BadConfig(
                "one_envoy does not go with --no-stop-with-agent: without its agent, the Envoy "
                "would hear nothing new"
            )
        _check_one_envoy([each for each in config.services if each.mesh])
    _check_confinement(config)
    for each in config.services:
        if each.mesh:
            _check_open_ports(each, each.mesh, has_command=bool(each.command or config.command))
        if each.mesh and each.mesh.transparent:
            _check_enclosed(config)
        elif each.mesh and each.address and not (each.command or config.command):
            raise BadConfig(
                f"{each.service}: a sidecar stands beside its program, on the same machine; leave "
                "out the address, or let the agent start the program"
            )
    sharing = [each for each in config.services if not each.command] if config.command else []
    if len(sharing) > 1 and any(each.mesh for each in sharing):
        raise BadConfig(
            f"the services {', '.join(each.service for each in sharing)} share a program, which "
            "can have one sidecar: make them ports of one service, or give each a command"
        )


def _check_confinement(config: AgentConfig) -> None:
    """Checks that a user or dropped credentials apply to some process. Raises BadConfig."""

    def has_process(service: ServiceConfig) -> bool:
        probes = (check.probe for check in service.checks)
        return bool(service.command) or any(isinstance(each, CommandProbe) for each in probes)

    for each in config.services:
        if each.run_as and not each.command and (config.command or not has_process(each)):
            raise BadConfig(
                f"{each.service}: run_as requires a command in the same service; for a shared "
                "command, set run_as at the top of the file"
            )
    if (config.run_as or config.drop_credentials) and not (
        config.command or any(map(has_process, config.services))
    ):
        flag = "--run-as" if config.run_as else "--drop-credentials"
        raise BadConfig(f"{flag} requires a COMMAND or a cmd: check; the agent starts no process")


def _check_open_ports(service: ServiceConfig, mesh: MeshConfig, *, has_command: bool) -> None:
    """Checks that the sidecar can enforce its port settings. Raises BadConfig."""
    if mesh.host_ports is not None and not (mesh.transparent and has_command):
        raise BadConfig(f"{service.service}: --host-ports requires --transparent and a COMMAND")
    if mesh.exclude_inbound_ports and (has_command or not mesh.transparent):
        raise BadConfig(
            f"{service.service}: --exclude-inbound-ports requires --transparent without a COMMAND, "
            "as in a sidecar container; otherwise name each port with --port"
        )
    proxied = (*service.ports.values(), *mesh.ports.values(), LISTEN_PORT)
    for each in mesh.exclude_inbound_ports:
        if each.protocol == "tcp" and each.port in proxied:
            raise BadConfig(
                f"{service.service}: cannot exclude port {each.port}, which the sidecar handles; "
                "remove it from --exclude-inbound-ports"
            )


def _check_one_envoy(services: Sequence[ServiceConfig]) -> None:
    """Checks that these programs can share an Envoy. Raises BadConfig."""
    if not services:
        raise BadConfig("one_envoy: no service has a sidecar; give them `mesh:`")
    settings: dict[object, str] = {}
    ports: dict[int, str] = {}
    for each in services:
        assert each.mesh
        if each.mesh.transparent:
            raise BadConfig(
                f"one_envoy: {each.service} is transparent, which takes an Envoy of its own; leave "
                "out one of the two"
            )
        if each.mesh.trace_to.rstrip("/").endswith("/spans"):
            raise BadConfig(
                f"one_envoy: spans of {each.service} would not have its name in Zipkin's form; "
                "send them by OTLP, such as to http://127.0.0.1:4317"
            )
        settings[each.mesh.envoy, each.mesh.share] = each.service
        for port in each.ports.values():
            if port in ports:
                both = f"{ports[port]} and {each.service}"
                raise BadConfig(f"one_envoy: {both} have the same port, {port}")
            ports[port] = each.service
    if len(settings) > 1:
        raise BadConfig(
            f"one_envoy: {' and '.join([*settings.values()][:2])} want different Envoys; give all "
            "services the same envoy, envoy_threads, envoy_connections and envoy_memory"
        )


def _check_enclosed(config: AgentConfig) -> None:
    """Checks that a program can have a network of its own. Raises BadConfig."""
    if not config.stop_with_agent:
        raise BadConfig(
            "--transparent does not go with --no-stop-with-agent: without its agent, the program "
            "would reach nobody"
        )
