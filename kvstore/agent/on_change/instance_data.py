"""Builds the instance data that is passed to commands and templates. Performs no I/O.

It includes only what clients need, without timestamps, checks or revisions, so unchanged data means
that there is nothing to do.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from kvstore.agent.on_change.settings import ServiceArgument
from kvstore.client.registry.values import Instance, to_json
from kvstore.model.checks.addresses import is_host

VARIABLE_BYTES_MAX: Final = 128 * 1024 - 1
"""Linux's limit on the size of one `NAME=value` string."""
VARIABLES_BYTES_MAX: Final = 512 * 1024
"""Linux allows about 2 MiB in total, including the inherited environment and the arguments."""

InstanceData = Mapping[str, Any]
"""The data for one instance."""

_FIELDS: Final = (
    *("id", "namespace", "service", "address", "port", "ports", "zone", "region", "version"),
    *("weight", "tags", "metadata", "status", "routable"),
)


def instance_data(instances: Iterable[Instance]) -> tuple[InstanceData, ...]:
    """Returns the relevant fields from `service get -w json`, plus `target` (`address:port`).

    Instances with a malformed address are omitted. Arbitrary text can be written to the store
    directly, and could otherwise be injected into a rendered configuration file.
    """
    result = []
    for each in instances:
        if is_host(each.address):
            fields = to_json(each)
            result.append({"target": each.target, **{name: fields[name] for name in _FIELDS}})
    return tuple(result)


def as_json(services: Mapping[ServiceArgument, Sequence[InstanceData]]) -> bytes:
    """Returns one JSON array with the instances of all services."""
    return (
        json.dumps([each for instances in services.values() for each in instances]).encode() + b"\n"
    )


def variables(
    services: Mapping[ServiceArgument, Sequence[InstanceData]], changed: Iterable[ServiceArgument]
) -> tuple[dict[str, str], list[str]]:
    """Returns the command's environment variables, and the names of those omitted as too long.

    `PAYMENT_ADDRESSES` lists the selected instances of payment, separated by spaces.
    `KVSTORE_CHANGED` lists the services that have changed since the command last succeeded.
    """
    addresses, too_long = address_variables(services)
    return {"KVSTORE_CHANGED": " ".join(each.text for each in changed), **addresses}, too_long


def address_variables(
    services: Mapping[ServiceArgument, Sequence[InstanceData]],
) -> tuple[dict[str, str], list[str]]:
    """Returns the `…_ADDRESSES` variables, and the names of those omitted as too long."""
    environment = {}
    too_long = []
    budget = VARIABLES_BYTES_MAX
    for service, instances in services.items():
        name = f"{service.variable_prefix}_ADDRESSES"
        text = " ".join(each["target"] for each in instances)
        size = len(name) + len(text) + 1
        if size <= min(budget, VARIABLE_BYTES_MAX):
            environment[name] = text
            budget -= size
        else:
            too_long.append(name)
    return environment, too_long
