"""Parses the agent's YAML configuration file. Errors include the line and the field.

The schema is documented in docs/how-to/agent.md.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from kvstore.agent import limits
from kvstore.agent.accounts import find_account
from kvstore.agent.config import (
    Account,
    AgentConfig,
    AgentLogin,
    BadConfig,
    ClusterConfig,
    EnvoyConfig,
    MeshConfig,
    OpenPort,
    ServiceConfig,
    check_label,
    check_port,
    check_seconds,
    distinct_checks,
    envoy_memory,
    make_check,
    parse_probe,
    placed,
)
from kvstore.agent.sidecar.calls import check_mesh
from kvstore.agent.transparent.ports import parse_excluded_ports, parse_host_ports
from kvstore.base.documents import BadDocument, Fields, Place, parse_yaml, read_yaml
from kvstore.model.checks.limits import (
    DEFAULT_HEALTHY_AFTER,
    DEFAULT_INTERVAL_S,
    DEFAULT_UNHEALTHY_AFTER,
)
from kvstore.model.checks.spec import Check, CommandProbe, GrpcProbe, HttpProbe, Probe, TtlProbe

__all__ = ("parse_config", "read_config")

_KINDS = ("http", "tcp", "grpc", "cmd", "ttl")


def read_config(path: Path) -> AgentConfig:
    """Reads a configuration file. Raises BadConfig, or OSError if it is unreadable."""
    try:
        return _config(read_yaml(path, limits.FILE_BYTES_MAX), str(path))
    except BadDocument as error:
        raise BadConfig(str(error)) from None


def parse_config(content: bytes, source: str) -> AgentConfig:
    """Parses a YAML configuration. `source` names it in error messages. Raises BadConfig."""
    try:
        return _config(parse_yaml(content, source), source)
    except BadDocument as error:
        raise BadConfig(str(error)) from None


def _config(document: Place | None, source: str) -> AgentConfig:
    if document is None:
        raise BadDocument(f"{source}: the file is empty; it needs a list of services")
    fields = Fields(document)
    sets_drop = "drop_credentials" in fields
    config = AgentConfig(
        services=fields.take("services", _services),
        cluster=_cluster(fields),
        command=fields.take("command", Place.texts, ()),
        stop_timeout_s=fields.take("stop_timeout", _seconds, limits.DEFAULT_STOP_TIMEOUT_S),
        stop_with_agent=fields.take("stop_with_agent", Place.flag, True),
        restart=fields.take("restart", Place.flag, False),
        one_envoy=fields.take("one_envoy", Place.flag, False),
        metrics_listen=fields.take("metrics_listen", Place.text, ""),
        login=_login(fields),
        run_as=_run_as(fields),
        drop_credentials=fields.take("drop_credentials", Place.flag, False),
    )
    if sets_drop and not config.drop_credentials and _has_account(config):
        raise fields.wrong("drop_credentials: false conflicts with run_as, which always drops them")
    fields.finish()
    return config


def _has_account(config: AgentConfig) -> bool:
    return bool(config.run_as or any(each.run_as for each in config.services))


def _login(fields: Fields) -> AgentLogin | None:
    if "password" in fields or "token" in fields:
        raise fields.wrong("secrets cannot be inline; use password_file or token_file")
    user = fields.take("user", Place.text, "")
    password = fields.take("password_file", Place.text, "")
    token = fields.take("token_file", Place.text, "")
    if bool(user) != bool(password) or (user and token):
        raise fields.wrong("set either user and password_file, or only token_file")
    if not (user or token):
        return None
    return AgentLogin(
        user=user,
        password_file=Path(password) if password else None,
        token_file=Path(token) if token else None,
    )


# ---- values --------------------------------------------------------------------------------


def _label(place: Place) -> str:
    return check_label(place.text())


def _run_as(fields: Fields) -> Account | None:
    return fields.take("run_as", _account) if "run_as" in fields else None


def _account(place: Place) -> Account:
    return find_account(place.text())


def _excluded_ports(place: Place) -> tuple[OpenPort, ...]:
    return parse_excluded_ports(place.texts())


def _host_ports(place: Place) -> tuple[int, ...]:
    return parse_host_ports(place.texts())


def _port(place: Place) -> int:
    return check_port(place.number())


def _seconds(place: Place) -> float:
    return check_seconds(place.text())


def _ttl(place: Place) -> int:
    return int(check_seconds(place.text(), least=1.0, whole=True))


def _grace(place: Place) -> int:
    return int(check_seconds(place.text(), whole=True))


def _pairs(place: Place) -> dict[str, str]:
    return {name: value.text() for name, value in place.pairs().items()}


def _ports(place: Place) -> dict[str, int]:
    ports = {}
    for name, value in place.pairs().items():
        try:
            ports[check_label(name)] = value.read(_port)
        except BadConfig as error:
            raise value.wrong(error) from None
    return ports


def _cluster(fields: Fields) -> ClusterConfig:
    return ClusterConfig(
        endpoints=fields.take("endpoints", Place.texts, ()),
        cacert=fields.take("cacert", Place.text, ""),
        cert=fields.take("cert", Place.text, ""),
        key=fields.take("key", Place.text, ""),
    )


# ---- services ------------------------------------------------------------------------------


def _services(place: Place) -> tuple[ServiceConfig, ...]:
    found = tuple(each.read(_service) for each in place.items())
    if not found:
        raise place.wrong("at least one service is required")
    if len(found) > limits.SERVICES_MAX:
        raise place.wrong(f"too many services: {len(found)} (maximum {limits.SERVICES_MAX})")
    return found


def _service(place: Place) -> ServiceConfig:
    fields = Fields(place)
    if ("port" in fields) == ("ports" in fields):
        raise fields.wrong("set exactly one of port and ports")
    no_ports: dict[str, int] = {}
    ports = fields.take("ports", _ports, no_ports)
    config = ServiceConfig(
        service=fields.take("service", _label),
        ports=ports or {"main": fields.take("port", _port)},
        namespace=fields.take("namespace", _label, "default"),
        id=fields.take("id", Place.text, ""),
        address=fields.take("address", Place.text, ""),
        ttl_s=fields.take("ttl", _ttl, limits.DEFAULT_TTL_S),
        grace_s=fields.take("grace", _grace, limits.DEFAULT_GRACE_S),
        drain_s=fields.take("drain", _seconds, limits.DEFAULT_DRAIN_S),
        zone=fields.take("zone", Place.text, ""),
        region=fields.take("region", Place.text, ""),
        version=fields.take("version", Place.text, ""),
        weight=fields.take("weight", Place.number, 1),
        tags=fields.take("tags", Place.texts, ()),
        metadata=fields.take("meta", _pairs, {}),
        command=fields.take("command", Place.texts, ()),
        checks=fields.take("checks", _checks, ()),
        run_as=_run_as(fields),
    )
    if "mesh" in fields:
        config = replace(config, mesh=fields.take("mesh", partial(_mesh, config.ports)))
    fields.finish()
    return placed(config)


def _mesh(ports: Mapping[str, int], place: Place) -> MeshConfig:
    """Parses the `mesh:` field, which may be empty."""
    if place.is_empty:
        return MeshConfig()
    no_ports: dict[str, int] = {}
    usual = EnvoyConfig()
    fields = Fields(place)
    mesh = MeshConfig(
        calls=fields.take("calls", Place.texts, ()),
        ports=fields.take("ports", _ports, no_ports),
        envoy=fields.take("envoy", Place.text, ""),
        trace_to=fields.take("trace_to", Place.text, ""),
        trace_sample=fields.take("trace_sample", Place.decimal, 100.0),
        access_log=fields.take("access_log", Place.text, ""),
        share=EnvoyConfig(
            threads=fields.take("envoy_threads", _positive, usual.threads),
            connections=fields.take("envoy_connections", _positive, usual.connections),
            memory_bytes=fields.take("envoy_memory", _envoy_memory, usual.memory_bytes),
        ),
        transparent=fields.take("transparent", Place.flag, False),
        exclude_inbound_ports=fields.take("exclude_inbound_ports", _excluded_ports, ()),
        host_ports=fields.take("host_ports", _host_ports) if "host_ports" in fields else None,
    )
    fields.finish()
    return check_mesh(mesh, ports)


def _positive(place: Place) -> int:
    found = place.number()
    if found < 1:
        raise place.wrong(f"must be at least 1, got {found}")
    return found


def _envoy_memory(place: Place) -> int:
    return envoy_memory(place.text())


def _checks(place: Place) -> tuple[Check, ...]:
    return distinct_checks(each.read(_check) for each in place.items())


def _check(place: Place) -> Check:
    fields = Fields(place)
    kinds = [kind for kind in _KINDS if kind in fields]
    if len(kinds) != 1:
        raise fields.wrong(f"a check needs exactly one of {', '.join(_KINDS)}")
    probe = _probe(kinds[0], fields)
    timeout_s = fields.take("timeout", _seconds, math.nan)
    check = make_check(
        probe,
        name=fields.take("name", Place.text, ""),
        interval_s=fields.take("interval", _seconds, DEFAULT_INTERVAL_S),
        timeout_s=None if math.isnan(timeout_s) else timeout_s,
        up=fields.take("healthy_after", Place.number, DEFAULT_HEALTHY_AFTER),
        down=fields.take("unhealthy_after", Place.number, DEFAULT_UNHEALTHY_AFTER),
    )
    fields.finish()
    return check


def _probe(kind: str, fields: Fields) -> Probe:
    """Parses a check's probe, including the fields specific to its kind."""
    match kind:
        case "cmd":
            return CommandProbe(fields.take("cmd", Place.texts))
        case "ttl":
            return TtlProbe(fields.take("ttl", Place.text), fields.take("max_age", _seconds))
        case "http":
            return HttpProbe(
                fields.take("http", Place.text),
                fields.take("method", Place.text, "GET"),
                fields.take("headers", _pairs, {}),
                fields.take("expected", _statuses, ()),
            )
    target = fields.take(kind, _optional_text, "")
    probe = parse_probe(f"{kind}://{target}" if target else kind)
    if isinstance(probe, GrpcProbe):
        probe = replace(probe, service=fields.take("service", Place.text, probe.service))
    return probe


def _optional_text(place: Place) -> str:
    """Parses a string that may be omitted, as in a bare `tcp:`."""
    return "" if place.is_empty else place.text()


def _statuses(place: Place) -> tuple[int, ...]:
    return tuple(map(Place.number, place.items()))
