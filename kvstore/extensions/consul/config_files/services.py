"""Converts Consul service definitions to the agent's configuration.

The definitions go through the schemas and the conversion of the Consul API, so Consul clients see
the same service as if it had been registered there. The agent runs the checks, except TTL checks,
which the application updates through the Consul API.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

from kvstore.agent import limits
from kvstore.agent.config import ConfigError, ServiceConfig
from kvstore.extensions.consul.body_fields import AGENT_CHECK, AGENT_SERVICE, read
from kvstore.extensions.consul.check_definitions import (
    CheckRequest,
    parse_service_checks,
    registry_check_name,
)
from kvstore.extensions.consul.config_files.files import Definition, Definitions, objects_of
from kvstore.extensions.consul.model.services import instance_of
from kvstore.frontends.http.api_base import ApiError
from kvstore.model.addresses import is_wildcard
from kvstore.model.checks.spec import CommandProbe, validate
from kvstore.model.instances import AGENT_MANAGED, CONSUL_KEY, consul_data
from kvstore.model.instances import check as check_instance

_SCRIPT_TIMEOUT_S: Final = 30.0
"""Consul's default timeout for script checks."""
_IGNORED_SERVICE_FIELDS: Final = {
    "token": "the agent uses its own credentials",
    "connect": "Consul's service mesh is not supported; see --mesh",
}

Warn = Callable[[str], None]


def services_of(found: Definitions, node: str) -> tuple[ServiceConfig, ...]:
    """Returns the services to register on the node with this address, and adds to
    `found.warnings`. Raises ConfigError."""
    services: dict[str, Definition] = {}
    for each in found.services:
        with _context(each, "service", found) as warn:
            service = _read_service(each.fields, warn)
            if service.get("Kind"):
                warn(f"skipped, because the kind {service['Kind']!r:.40} needs Consul's mesh")
                continue
            if earlier := services.get(service["ID"]):
                warn(f"replaces the service with the same ID in {earlier.source}")
            services[service["ID"]] = Definition(each.source, service)
    if not services:
        raise ConfigError("--consul-config: the files define no service")
    if len(services) > limits.SERVICES_MAX:
        raise ConfigError(f"too many services: {len(services)} (maximum {limits.SERVICES_MAX})")
    for each in found.checks:
        with _context(each, "check", found) as warn:
            _attach_check(_read_check(each.fields, warn), services)
    configs = []
    check_ids: set[str] = set()
    for each in services.values():
        with _context(each, "service", found) as warn:
            requests = list(_check_requests(each.fields, warn))
            for id_ in (request.definition.id for request in requests):
                if id_ in check_ids:
                    raise ValueError(f"duplicate check ID {id_!r:.80}; give each check its own id")
                check_ids.add(id_)
            configs.append(_service_config(each.fields, requests, node))
    return tuple(configs)


@contextmanager
def _context(definition: Definition, kind: str, found: Definitions) -> Iterator[Warn]:
    """Prefixes errors and warnings with the file and the name of a definition."""
    names = {key.lower(): value for key, value in definition.fields.items()}
    prefix = f"{definition.source}: {kind} {names.get('id') or names.get('name') or ''!r:.80}"
    try:
        yield lambda text: found.warnings.append(f"{prefix}: {text}")
    except ApiError as error:
        problem = error.text.removeprefix("Request decode failed: ").removeprefix("json: ")
        raise ConfigError(f"{prefix}: {problem}") from None
    except ValueError as error:
        raise ConfigError(f"{prefix}: {error}") from None


def _normalized(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Converts snake_case and CamelCase keys to a spelling that the API's schemas accept."""
    return {key.replace("_", "").lower(): value for key, value in fields.items()}


def _merge_blocks(fields: dict[str, Any], name: str) -> None:
    """Merges the blocks of a field that is repeated, or written as a list of objects."""
    if name in fields:
        blocks = objects_of(fields[name], name)
        fields[name] = {key: value for block in blocks for key, value in block.items()}


def _read_service(raw: Mapping[str, Any], warn: Warn) -> dict[str, Any]:
    fields = _normalized(raw)
    for name, reason in _IGNORED_SERVICE_FIELDS.items():
        if fields.pop(name, None):
            warn(f"ignoring {name}: {reason}")
    checks = [each for key in ("check", "checks") for each in objects_of(fields.pop(key, []), key)]
    for key in ("meta", "weights", "taggedaddresses"):
        _merge_blocks(fields, key)
    service = read(AGENT_SERVICE, fields)
    if not service.get("Name"):
        raise ValueError("name is missing")
    if is_wildcard(service.get("Address", "")):
        raise ValueError(f"invalid address {service['Address']}; omit it to use the host's address")
    if service.get("Weights", {}).get("Passing", 1) < 1:
        raise ValueError("weights.passing must be at least 1")
    return {
        **service,
        "ID": service.get("ID") or service["Name"],
        "Service": service["Name"],
        "Checks": [_read_check(each, warn) for each in checks if each],
    }


def _read_check(raw: Mapping[str, Any], warn: Warn) -> dict[str, Any]:
    fields = _normalized(raw)
    if "checkid" in fields:
        fields["id"] = fields.pop("checkid")
    if fields.pop("token", None):
        warn(f"ignoring token: {_IGNORED_SERVICE_FIELDS['token']}")
    _merge_blocks(fields, "header")
    for name in ("interval", "timeout", "ttl"):
        if isinstance(fields.get(name), int | float):  # the API would read nanoseconds
            raise ValueError(f'{name} {fields[name]!r:.40} has no unit; write it like "10s"')
    check = read(AGENT_CHECK, fields)
    if check.pop("DeregisterCriticalServiceAfter", None):
        warn(
            "ignoring deregister_critical_service_after: the service stays registered until the "
            "agent stops"
        )
    if check.pop("Status", "") not in ("", "critical"):
        warn("ignoring status: a check is critical until its first result")
    return check


def _attach_check(check: dict[str, Any], services: Mapping[str, Definition]) -> None:
    """Adds a top-level check to its service, or a node's check to every service."""
    id_, service_id = check.get("ID") or check.get("Name"), check.get("ServiceID")
    if not id_:
        raise ValueError("name is missing")
    if service_id:
        if service_id not in services:
            raise ValueError(f"no file defines a service with the ID {service_id!r:.80}")
        services[service_id].fields["Checks"].append({**check, "ID": id_, "TopLevel": True})
    elif check.get("TTL"):
        raise ValueError("a TTL check of the whole node is not supported; set service_id")
    else:
        for service_id, service in services.items():
            service.fields["Checks"].append(
                {**check, "ID": f"{id_}:{service_id}", "TopLevel": True}
            )


def _check_requests(service: Mapping[str, Any], warn: Warn) -> Iterator[CheckRequest]:
    embedded = sum("TopLevel" not in each for each in service["Checks"])
    for number, check in enumerate(service["Checks"], 1):
        default_id = f"service:{service['ID']}" + (f":{number}" if embedded > 1 else "")
        check = {**check, "CheckID": check.get("ID") or default_id}
        argv = check.pop("Args", None) or check.pop("ScriptArgs", None)
        if argv and not check.get("DockerContainerID"):
            yield _script_check(check, tuple(argv), service)
        else:
            check.pop("Shell", None)  # applies only to Docker checks, which are rejected
            yield _parse_check(check, service)


def _parse_check(check: Mapping[str, Any], service: Mapping[str, Any]) -> CheckRequest:
    return parse_service_checks({"Check": check}, service["ID"], service["Name"])[0]


def _script_check(
    check: Mapping[str, Any], argv: tuple[str, ...], service: Mapping[str, Any]
) -> CheckRequest:
    """The API rejects scripts, so the other fields are parsed as those of a TCP check."""
    timeout_s = check.get("Timeout") or _SCRIPT_TIMEOUT_S
    others = {**check, "HTTP": "", "GRPC": "", "Shell": "", "TCP": "localhost:1"}
    request = _parse_check({**others, "Timeout": timeout_s}, service)
    assert request.probe is not None
    probe = validate(replace(request.probe, probe=CommandProbe(argv)))
    return request._replace(definition=request.definition._replace(kind="script"), probe=probe)


def _service_config(
    service: Mapping[str, Any], requests: list[CheckRequest], node: str
) -> ServiceConfig:
    instance = instance_of(service, node)
    data = {**consul_data(instance), AGENT_MANAGED: True}
    if requests:
        data["checks"] = [each.definition.to_json() for each in requests]
    check_instance(instance._replace(extra={CONSUL_KEY: data}))
    return ServiceConfig(
        service=instance.service,
        id=instance.id,
        address=instance.address,
        ports=instance.ports,
        zone=instance.zone,
        region=instance.region,
        version=instance.version,
        weight=instance.weight,
        tags=instance.tags,
        metadata=instance.metadata,
        checks=tuple(each.probe for each in requests if each.probe),
        external_checks=tuple(
            registry_check_name(each.definition.id) for each in requests if not each.probe
        ),
        down_until_passing=True,
        extra={CONSUL_KEY: data},
    )
