"""Derives service registrations from a container's labels. Performs no I/O.

    kvstore.service=payment  kvstore.port=8080  kvstore.check.http=/health     one service
    kvstore.web.port=80      kvstore.admin.port=9090                           two: web and admin

Label authors are trusted only to start containers. A health check can therefore target only its own
container, and cannot contact other hosts or run commands on the agent's host.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from kvstore.agent import limits
from kvstore.agent.config import (
    ConfigError,
    ServiceConfig,
    check_label,
    check_seconds,
    default_id,
    make_check,
    parse_ports,
)
from kvstore.agent.containers.container import PREFIX, Container
from kvstore.base.parsing.go_values import parse_list
from kvstore.model.checks.limits import (
    DEFAULT_HEALTHY_AFTER,
    DEFAULT_INTERVAL_S,
    DEFAULT_UNHEALTHY_AFTER,
)
from kvstore.model.checks.spec import Check, HttpProbe

_DIGITS_MAX = 100  # `int` raises ValueError for thousands of digits
_WEIGHT_MAX: Final = 65_535
_ID_CHARS: Final = 12
"""Length of the short container ID, as shown by `docker ps`."""
SUPPORTED_LABELS: Final = (
    "service",
    "port",
    "namespace",
    "zone",
    "region",
    "version",
    "weight",
    "tags",
    "check.http",
    "check.interval",
)
"""Supported labels without the prefix, in addition to `meta.NAME`."""
_META: Final = "meta."
_NO_PORTS: Final[dict[str, int]] = {}


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """Settings shared by all containers of an engine."""

    address: str = ""
    """Address for published ports. If empty, published ports are ignored."""
    network: str = ""
    """Network used for unpublished ports. If empty, the container must be on exactly one."""
    namespace: str = "default"
    zone: str = ""
    region: str = ""
    ttl_s: int = limits.DEFAULT_TTL_S
    grace_s: int = limits.DEFAULT_GRACE_S


def services_of(container: Container, host: Host) -> tuple[list[ServiceConfig], list[str]]:
    """Returns a container's services, with IDs and addresses, and any label errors.

    A service with an invalid label is omitted entirely rather than registered with partial
    settings.
    """
    services, problems = [], []
    for group, labels in _grouped(container.labels).items():
        try:
            services.append(_Labels(group, labels).service(container, host))
        except ConfigError as error:
            problems.append(f"cannot register container {container.name}: {error}")
            continue
        if "check.interval" in labels and "check.http" not in labels:
            problems.append(
                f"ignoring the label check.interval of service {services[-1].service} in container "
                f"{container.name}: the service has no label check.http"
            )
    return services, problems


def _grouped(labels: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Groups labels by service name and strips their prefixes. The unnamed service has the key
    ""."""
    groups: dict[str, dict[str, str]] = {}
    for label, text in sorted(labels.items()):
        rest = label.removeprefix(PREFIX)
        first, dot, second = rest.partition(".")
        if not dot or first in ("meta", "check"):
            first, second = "", rest
        groups.setdefault(first, {})[second] = text
    return groups


class _Labels:
    """The labels of one service."""

    def __init__(self, group: str, labels: Mapping[str, str]) -> None:
        self._group = group
        self._prefix = f"{PREFIX}{group}." if group else PREFIX
        self._labels = labels

    def service(self, container: Container, host: Host) -> ServiceConfig:
        """Builds the service. Raises ConfigError, naming the invalid label."""
        self._reject_unknown()
        service = check_label(self._read("service", check_label, self._group))
        container_ports = self._read("port", _ports, _NO_PORTS) or {
            "main": _only_port(container, self._prefix)
        }
        address, ports = _reachable_address(container, container_ports, host)
        return ServiceConfig(
            service=service,
            namespace=self._read("namespace", check_label, host.namespace),
            # Use the container port, because the host port may change on every start.
            id=default_id(service, container.id[:_ID_CHARS], next(iter(container_ports.values()))),
            address=address,
            ports=ports,
            ttl_s=host.ttl_s,
            grace_s=host.grace_s,
            zone=self._read("zone", str, host.zone),
            region=self._read("region", str, host.region),
            version=self._read("version", str, ""),
            weight=self._read("weight", _weight, 1),
            tags=self._read("tags", parse_list, ()),
            # Operators identify containers by name.
            metadata={"container": container.name, **self._metadata()},
            checks=self._checks(),
        )

    def _reject_unknown(self) -> None:
        for name in self._labels:
            if name not in SUPPORTED_LABELS and not (name.startswith(_META) and name != _META):
                raise ConfigError(
                    f"unknown label {self._prefix}{name}; supported labels: "
                    f"{', '.join(SUPPORTED_LABELS)}, {_META}NAME"
                )
        if not self._group and "service" not in self._labels:
            raise ConfigError(f"missing label {PREFIX}service=NAME")

    def _read[T](self, name: str, read: Callable[[str], T], default: T) -> T:
        if name not in self._labels:
            return default
        try:
            return read(self._labels[name])
        except ConfigError as error:
            raise ConfigError(f"invalid label {self._prefix}{name}: {error}") from None

    def _metadata(self) -> dict[str, str]:
        return {
            name.removeprefix(_META): text
            for name, text in self._labels.items()
            if name.startswith(_META)
        }

    def _checks(self) -> tuple[Check, ...]:
        interval_s = self._read("check.interval", check_seconds, DEFAULT_INTERVAL_S)

        def check(path: str) -> tuple[Check, ...]:
            if not path.startswith("/"):
                raise ConfigError(f"{path!r:.80} is not a path such as /health")
            http_check = make_check(
                HttpProbe(path),
                interval_s=interval_s,
                timeout_s=None,
                up=DEFAULT_HEALTHY_AFTER,
                down=DEFAULT_UNHEALTHY_AFTER,
            )
            return (http_check,)

        return self._read("check.http", check, ())


# ---- addresses -----------------------------------------------------------------------------


def _only_port(container: Container, prefix: str) -> int:
    """Returns the container's only port. Raises ConfigError unless it has exactly one."""
    # In a shared network, some published ports belong to other containers.
    ports = tuple(container.published.keys() & container.exposed) or container.exposed
    if len(ports) != 1:
        has = f"it has several ports ({_describe_ports(ports)})" if ports else "it exposes no port"
        raise ConfigError(f"{has}; set the label {prefix}port=NUMBER")
    return ports[0]


def _describe_ports(ports: Iterable[int]) -> str:
    """Lists ports, with three or more consecutive ones as a range."""
    parts = []
    for _, pairs in groupby(enumerate(sorted(ports)), lambda pair: pair[1] - pair[0]):
        run = [str(port) for _, port in pairs]
        parts += run if len(run) <= 2 else [f"{run[0]}-{run[-1]}"]
    return ", ".join(parts)


def _reachable_address(
    container: Container, ports: Mapping[str, int], host: Host
) -> tuple[str, dict[str, int]]:
    """Returns the address and ports at which clients reach the container. Raises ConfigError."""
    published = container.published
    if container.uses_host_network:
        if not host.address:
            raise ConfigError("it uses the host network; start the agent with --address")
        return host.address, dict(ports)
    if host.address and all(port in published for port in ports.values()):
        address = published[next(iter(ports.values()))][0] or host.address
        return address, {name: published[port][1] for name, port in ports.items()}
    networks = container.networks
    if container.network_owner and not networks:
        raise ConfigError(
            f"it joined the network of container {container.network_owner[:_ID_CHARS]}, which has "
            "stopped, has restarted or has no address; start it, then restart this container"
        )
    if host.network:
        if host.network not in networks:
            raise ConfigError(
                f"it is not on the network {host.network}; it is on {_describe_networks(networks)}"
            )
        return networks[host.network], dict(ports)
    if len(networks) != 1:
        raise ConfigError(
            f"it is on {_describe_networks(networks)}; publish its port, or start the agent with "
            "--network"
        )
    return next(iter(networks.values())), dict(ports)


def _describe_networks(networks: Mapping[str, str]) -> str:
    if not networks:
        return "no network"
    return f"the network{'s' if len(networks) > 1 else ''} {', '.join(sorted(networks))}"


# ---- single values -------------------------------------------------------------------------


def _ports(text: str) -> dict[str, int]:
    return parse_ports(parse_list(text))


def _weight(text: str) -> int:
    if not text.isdecimal() or len(text) > _DIGITS_MAX or int(text) > _WEIGHT_MAX:
        raise ConfigError(f"{text!r:.80} is not a number from 0 to {_WEIGHT_MAX}")
    return int(text)
