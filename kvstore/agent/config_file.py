"""Parses the agent's YAML configuration file. Errors include the line and the field.

The schema is documented in docs/reference/agent.md.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from pathlib import Path

from kvstore.agent import limits
from kvstore.agent.accounts import find_account
from kvstore.agent.addon import addons
from kvstore.agent.config import (
    Account,
    AgentConfig,
    AgentLogin,
    ClusterConfig,
    ConfigError,
    ServiceConfig,
    check_label,
    check_port,
    check_seconds,
    distinct_checks,
    make_check,
    parse_probe,
    split_address,
)
from kvstore.base.parsing.strict_yaml import (
    DocumentError,
    Fields,
    SourceNode,
    read_yaml,
)
from kvstore.model.checks.limits import (
    DEFAULT_HEALTHY_AFTER,
    DEFAULT_INTERVAL_S,
    DEFAULT_UNHEALTHY_AFTER,
)
from kvstore.model.checks.spec import Check, CommandProbe, GrpcProbe, HttpProbe, Probe, TtlProbe

_KINDS = ("http", "tcp", "grpc", "cmd", "ttl")


def read_config(path: Path, namespace: str = "default") -> AgentConfig:
    """Reads a configuration file, whose services are in `namespace` unless they name another.
    Raises ConfigError, or OSError if it is unreadable."""
    try:
        return _config(read_yaml(path, limits.FILE_BYTES_MAX), str(path), namespace)
    except DocumentError as error:
        raise ConfigError(str(error)) from None


def _config(root: SourceNode | None, source: str, namespace: str) -> AgentConfig:
    if root is None:
        raise DocumentError(f"{source}: the file is empty; it needs a list of services")
    fields = Fields(root)
    config = AgentConfig(
        services=fields.take("services", partial(_services, namespace)),
        cluster=_cluster(fields),
        command=fields.take("command", SourceNode.strings, ()),
        stop_timeout_s=fields.take("stop_timeout", _seconds, limits.DEFAULT_STOP_TIMEOUT_S),
        stop_with_agent=fields.take("stop_with_agent", SourceNode.flag, True),
        restart=fields.take("restart", SourceNode.flag, False),
        login=_login(fields),
        run_as=_run_as(fields),
        drop_credentials=fields.take("drop_credentials", SourceNode.flag, True),
    )
    for addon in addons():
        config = addon.read_agent_fields(config, fields)
    fields.finish()
    return config


def _login(fields: Fields) -> AgentLogin | None:
    if "password" in fields or "token" in fields:
        raise fields.error("secrets cannot be inline; use password_file or token_file")
    user = fields.take("user", SourceNode.text, "")
    password = fields.take("password_file", SourceNode.text, "")
    token = fields.take("token_file", SourceNode.text, "")
    if bool(user) != bool(password) or (user and token):
        raise fields.error("set either user and password_file, or only token_file")
    if not (user or token):
        return None
    return AgentLogin(
        user=user,
        password_file=Path(password) if password else None,
        token_file=Path(token) if token else None,
    )


# ---- values --------------------------------------------------------------------------------


def _label(node: SourceNode) -> str:
    return check_label(node.text())


def _run_as(fields: Fields) -> Account | None:
    return fields.take("run_as", _account) if "run_as" in fields else None


def _account(node: SourceNode) -> Account:
    return find_account(node.text())


def _port(node: SourceNode) -> int:
    return check_port(node.number())


def _seconds(node: SourceNode) -> float:
    return check_seconds(node.text())


def _ttl(node: SourceNode) -> int:
    return int(check_seconds(node.text(), minimum=1.0, integer=True))


def _grace(node: SourceNode) -> int:
    return int(check_seconds(node.text(), integer=True))


def _pairs(node: SourceNode) -> dict[str, str]:
    return {name: value.text() for name, value in node.pairs().items()}


def read_ports(node: SourceNode) -> dict[str, int]:
    """Parses a map of port names to numbers."""
    ports = {}
    for name, value in node.pairs().items():
        try:
            ports[check_label(name)] = value.read(_port)
        except ConfigError as error:
            raise value.error(error) from None
    return ports


def _cluster(fields: Fields) -> ClusterConfig:
    return ClusterConfig(
        endpoints=fields.take("endpoints", SourceNode.strings, ()),
        cacert=fields.take("cacert", SourceNode.text, ""),
        cert=fields.take("cert", SourceNode.text, ""),
        key=fields.take("key", SourceNode.text, ""),
    )


# ---- services ------------------------------------------------------------------------------


def _services(namespace: str, node: SourceNode) -> tuple[ServiceConfig, ...]:
    services = tuple(each.read(partial(_service, namespace)) for each in node.items())
    if not services:
        raise node.error("at least one service is required")
    if len(services) > limits.SERVICES_MAX:
        raise node.error(f"too many services: {len(services)} (maximum {limits.SERVICES_MAX})")
    return services


def _service(namespace: str, node: SourceNode) -> ServiceConfig:
    fields = Fields(node)
    if ("port" in fields) == ("ports" in fields):
        raise fields.error("set exactly one of port and ports")
    no_ports: dict[str, int] = {}
    ports = fields.take("ports", read_ports, no_ports)
    config = ServiceConfig(
        service=fields.take("service", _label),
        ports=ports or {"main": fields.take("port", _port)},
        namespace=fields.take("namespace", _label, namespace),
        id=fields.take("id", SourceNode.text, ""),
        address=fields.take("address", SourceNode.text, ""),
        ttl_s=fields.take("ttl", _ttl, limits.DEFAULT_TTL_S),
        grace_s=fields.take("grace", _grace, limits.DEFAULT_GRACE_S),
        drain_s=fields.take("drain", _seconds, limits.DEFAULT_DRAIN_S),
        zone=fields.take("zone", SourceNode.text, ""),
        region=fields.take("region", SourceNode.text, ""),
        version=fields.take("version", SourceNode.text, ""),
        weight=fields.take("weight", SourceNode.number, 1),
        tags=fields.take("tags", SourceNode.strings, ()),
        metadata=fields.take("meta", _pairs, {}),
        command=fields.take("command", SourceNode.strings, ()),
        checks=fields.take("checks", _checks, ()),
        run_as=_run_as(fields),
    )
    for addon in addons():
        config = addon.read_service_fields(config, fields)
    fields.finish()
    return split_address(config)


def _checks(node: SourceNode) -> tuple[Check, ...]:
    return distinct_checks(each.read(_check) for each in node.items())


def _check(node: SourceNode) -> Check:
    fields = Fields(node)
    kinds = [kind for kind in _KINDS if kind in fields]
    if len(kinds) != 1:
        raise fields.error(f"a check needs exactly one of {', '.join(_KINDS)}")
    probe = _probe(kinds[0], fields)
    timeout_s = fields.take("timeout", _seconds, math.nan)
    check = make_check(
        probe,
        name=fields.take("name", SourceNode.text, ""),
        interval_s=fields.take("interval", _seconds, DEFAULT_INTERVAL_S),
        timeout_s=None if math.isnan(timeout_s) else timeout_s,
        up=fields.take("healthy_after", SourceNode.number, DEFAULT_HEALTHY_AFTER),
        down=fields.take("unhealthy_after", SourceNode.number, DEFAULT_UNHEALTHY_AFTER),
    )
    fields.finish()
    return check


def _probe(kind: str, fields: Fields) -> Probe:
    """Parses a check's probe, including the fields specific to its kind."""
    match kind:
        case "cmd":
            return CommandProbe(fields.take("cmd", SourceNode.strings))
        case "ttl":
            return TtlProbe(fields.take("ttl", SourceNode.text), fields.take("max_age", _seconds))
        case "http":
            return HttpProbe(
                fields.take("http", SourceNode.text),
                fields.take("method", SourceNode.text, "GET"),
                fields.take("headers", _pairs, {}),
                fields.take("expected", _statuses, ()),
            )
    target = fields.take(kind, _optional_text, "")
    probe = parse_probe(f"{kind}://{target}" if target else kind)
    if isinstance(probe, GrpcProbe):
        probe = replace(probe, service=fields.take("service", SourceNode.text, probe.service))
    return probe


def _optional_text(node: SourceNode) -> str:
    """Parses a string that may be omitted, as in a bare `tcp:`."""
    return "" if node.is_empty else node.text()


def _statuses(node: SourceNode) -> tuple[int, ...]:
    return tuple(map(SourceNode.number, node.items()))
