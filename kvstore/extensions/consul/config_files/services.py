"""Converts Consul service definitions to the agent's configuration.

The definitions go through the schemas and the conversion of the Consul API, so Consul clients see
the same service as if it had been registered there. The agent runs the checks, except TTL checks,
which the application updates through the Consul API.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final, NamedTuple

from kvstore.agent import limits
from kvstore.agent.config import ConfigError, ServiceConfig
from kvstore.extensions.consul.checks.definitions import (
    CheckRequest,
    parse_service_checks,
    registry_check_name,
)
from kvstore.extensions.consul.config_files.files import (
    Definition,
    Definitions,
    merged_blocks,
    objects_of,
)
from kvstore.extensions.consul.http.body_fields import (
    AGENT_CHECK,
    AGENT_SERVICE,
    STORED_SERVICE,
    read,
)
from kvstore.extensions.consul.limits import FAILED_AGENT_S
from kvstore.extensions.consul.model.instance_data import AGENT_MANAGED, CONSUL_KEY, consul_data
from kvstore.extensions.consul.model.services import instance_of
from kvstore.frontends.http.api_base import ApiError
from kvstore.model.addresses import is_wildcard
from kvstore.model.checks.spec import CommandProbe, validate
from kvstore.model.instances import check as check_instance

_SCRIPT_TIMEOUT_S: Final = 30.0
"""Consul's default timeout for script checks."""
_NEEDS_LISTENER: Final = {
    "Token": "token",
    "Status": "status",
    "DeregisterCriticalServiceAfter": "deregister_critical_service_after",
}

Warn = Callable[[str], None]


class HostDefinitions(NamedTuple):
    """A host's valid services and checks by ID, with the field names of the API.

    Every check has a `CheckID`, a `Name` and a `ServiceID`, which is empty for the node's checks.
    """

    services: dict[str, Definition]
    checks: dict[str, Definition]


def host_definitions(found: Definitions, node: str) -> HostDefinitions:
    """Validates the definitions for the node with this address, and adds to `found.warnings`.
    Raises ConfigError."""
    services: dict[str, Definition] = {}
    checks: dict[str, Definition] = {}
    for each in found.services:
        with _context(each, "service", found) as warn:
            service = _read_service(each.fields, warn)
            if service.get("Kind"):
                warn(f"skipped, because the kind {service['Kind']!r:.40} needs Consul's mesh")
                continue
            check_instance(instance_of(service, node))
            if earlier := services.get(service["ID"]):
                warn(f"replaces the service with the same ID in {earlier.source}")
            services[service["ID"]] = Definition(each.source, service)
    if len(services) > limits.SERVICES_MAX:
        raise ConfigError(f"too many services: {len(services)} (maximum {limits.SERVICES_MAX})")
    for each in services.values():
        with _context(each, "service", found) as warn:
            for check in embedded_checks(each.fields, each.fields.pop("Checks")):
                _add_check(Definition(each.source, check), checks, warn)
    for each in found.checks:
        with _context(each, "check", found) as warn:
            check = {"ServiceID": "", **_read_check(each.fields)}
            if not (id_ := check.get("ID") or check.get("Name")):
                raise ValueError("name is missing")
            if check["ServiceID"] not in ("", *services):
                raise ValueError(
                    f"no file defines a service with the ID {check['ServiceID']!r:.80}"
                )
            _add_check(
                Definition(each.source, {"Name": id_, **check, "CheckID": id_}), checks, warn
            )
    return HostDefinitions(services, checks)


def embedded_checks(
    service: Mapping[str, Any], checks: list[dict[str, Any]]
) -> Iterator[dict[str, Any]]:
    """Yields the checks inside a service's definition, with Consul's default IDs and names."""
    for number, check in enumerate(checks, 1):
        default_id = f"service:{service['ID']}" + (f":{number}" if len(checks) > 1 else "")
        yield {
            **check,
            "CheckID": check.get("CheckID") or check.get("ID") or default_id,
            "Name": check.get("Name") or f"Service '{service['Service']}' check",
            "ServiceID": service["ID"],
        }


def _add_check(check: Definition, checks: dict[str, Definition], warn: Warn) -> None:
    """As in Consul, the later check keeps a shared ID. Unlike there, the earlier one still runs."""
    check_request(check.fields)
    id_ = check.fields["CheckID"]
    if earlier := checks.pop(id_, None):
        owner = earlier.fields["ServiceID"]
        if owner == check.fields["ServiceID"]:
            raise ValueError(f"duplicate check ID {id_!r:.80}; give each check its own id")
        if earlier.fields.get("TTL"):  # nothing would update it under another ID
            warn(f"takes the TTL check {id_!r:.80} from {owner or 'the node'!r:.80}")
        else:
            earlier.fields["CheckID"] = renamed = f"{id_}:{owner or 'node'}"
            warn(f"takes the check ID {id_!r:.80}; the earlier check is now {renamed!r:.160}")
            _add_check(earlier, checks, warn)
    checks[id_] = check


def services_of(found: Definitions, node: str) -> tuple[ServiceConfig, ...]:
    """Returns the services for an agent without --listen-consul, and adds to `found.warnings`.
    Raises ConfigError."""
    if not (services := registry_services(found, node)):
        raise ConfigError("--consul-config: the files define no service")
    return services


def registry_services(found: Definitions, node: str) -> tuple[ServiceConfig, ...]:
    """Like `services_of`, but there may be none."""
    services, checks = host_definitions(found, node)
    for kind, definitions in (("service", services), ("check", checks)):
        for each in definitions.values():
            with _context(each, kind, found) as warn:
                for field, name in _NEEDS_LISTENER.items():
                    if each.fields.pop(field, None) not in (None, "", 0, "critical"):
                        warn(f"ignoring {name}, which requires --listen-consul")
                if each.fields.get("TTL") and not each.fields["ServiceID"]:
                    raise ValueError(
                        "a TTL check of the whole node requires --listen-consul; or set service_id"
                    )
    configs = []
    for each in services.values():
        with _context(each, "service", found):
            configs.append(
                _service_config(each.fields, [check.fields for check in checks.values()], node)
            )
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
    """Converts snake_case and CamelCase keys, and numbers such as 8080.0, to a spelling that the
    API's schemas accept."""
    return {
        key.replace("_", "").lower(): int(value)
        if type(value) is float and value.is_integer()
        else value
        for key, value in fields.items()
    }


def _token(fields: Mapping[str, Any]) -> str:
    token = fields.get("token") or ""
    if not (isinstance(token, str) and token.isprintable()):
        raise ValueError("token must be one line of text")
    return token


def _read_service(raw: Mapping[str, Any], warn: Warn) -> dict[str, Any]:
    fields = _normalized(raw)
    if fields.pop("connect", None):
        warn("ignoring connect: Consul's service mesh is not supported; see --mesh")
    # In a file, Consul numbers `check` after `checks`. Its API has the opposite order.
    checks = [each for key in ("checks", "check") for each in objects_of(fields.pop(key, []), key)]
    fields["meta"] = merged_blocks(fields.get("meta"), "meta")
    for key in ("weights", "locality", "proxy"):
        fields[key] = _normalized(merged_blocks(fields.get(key), key))
    # `proxy` has no effect, and its nested blocks do not have the form that the API requires.
    fields["proxy"] = STORED_SERVICE.read({"Proxy": fields["proxy"]})["Proxy"]
    fields["taggedaddresses"] = {
        name: _normalized(merged_blocks(each, "tagged_addresses"))
        for name, each in merged_blocks(fields.get("taggedaddresses"), "tagged_addresses").items()
    }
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
        "Token": _token(fields),
        "Checks": [_read_check(each) for each in checks if each],
    }


def _read_check(raw: Mapping[str, Any]) -> dict[str, Any]:
    fields = _normalized(raw)
    if "checkid" in fields:
        fields["id"] = fields.pop("checkid")
    fields["header"] = merged_blocks(fields.get("header"), "header")
    for name in ("interval", "timeout", "ttl"):
        if isinstance(fields.get(name), int | float):  # the API would read nanoseconds
            raise ValueError(f'{name} {fields[name]!r:.40} has no unit; write it like "10s"')
    return {**read(AGENT_CHECK, fields), "Token": _token(fields)}


def check_request(fields: Mapping[str, Any]) -> CheckRequest:
    """Parses a check as in `HostDefinitions`, which may be a script. Raises `ApiError` or
    ValueError."""
    argv = fields.get("Args") or fields.get("ScriptArgs")
    # `Shell` applies only to Docker checks, which are rejected.
    check = {**fields, "Args": None, "ScriptArgs": None, "Shell": ""}
    if argv and not check.get("DockerContainerID"):
        return _script_check(check, tuple(argv))
    return _parse_check(check)


def _parse_check(check: Mapping[str, Any]) -> CheckRequest:
    return parse_service_checks({"Check": check}, "", "")[0]


def _script_check(check: Mapping[str, Any], argv: tuple[str, ...]) -> CheckRequest:
    """The API rejects scripts, so the other fields are parsed as those of a TCP check."""
    timeout_s = check.get("Timeout") or _SCRIPT_TIMEOUT_S
    others = {**check, "HTTP": "", "GRPC": "", "Shell": "", "TCP": "localhost:1"}
    request = _parse_check({**others, "Timeout": timeout_s})
    assert request.probe is not None
    probe = validate(replace(request.probe, probe=CommandProbe(argv)))
    return request._replace(definition=request.definition._replace(kind="script"), probe=probe)


def _service_config(
    service: Mapping[str, Any], checks: list[dict[str, Any]], node: str
) -> ServiceConfig:
    shared = [
        check_request({**each, "CheckID": f"{each['CheckID']}:{service['ID']}"})
        for each in checks
        if not each["ServiceID"]
    ]
    requests = [check_request(each) for each in checks if each["ServiceID"] == service["ID"]]
    requests += shared
    instance = instance_of(service, node)
    data = {**consul_data(instance), AGENT_MANAGED: True}
    if service.get("EnableTagOverride"):
        data["file_tags"] = service.get("Tags", [])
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
        shared_checks=tuple(each.probe.title for each in shared if each.probe),
        maintenance_grace_s=FAILED_AGENT_S,
        down_until_passing=True,
        extra={CONSUL_KEY: data},
    )
