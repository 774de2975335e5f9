"""Builds the instance data that is passed to commands and templates. Performs no I/O.

It includes only what clients need, without timestamps, checks or revisions, so unchanged data means
that there is nothing to do.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from kvstore.agent.on_change import limits
from kvstore.agent.on_change.settings import Named
from kvstore.client.registry.values import Instance, to_json
from kvstore.model.checks.places import is_host

__all__ = ("Facts", "as_json", "facts_of", "variables")

Facts = Mapping[str, Any]
"""The data for one instance."""

_FIELDS: Final = (
    *("id", "namespace", "service", "address", "port", "ports", "zone", "region", "version"),
    *("weight", "tags", "metadata", "status", "routable"),
)


def facts_of(instances: Iterable[Instance]) -> tuple[Facts, ...]:
    """Returns the relevant fields from `service get -w json`, plus `target` (`address:port`).

    Instances with a malformed address are omitted. Arbitrary text can be written to the store
    directly, and could otherwise be injected into a rendered configuration file.
    """
    found = []
    for each in instances:
        if is_host(each.address):
            whole = to_json(each)
            found.append({"target": each.target, **{name: whole[name] for name in _FIELDS}})
    return tuple(found)


def as_json(answers: Mapping[Named, Sequence[Facts]]) -> bytes:
    """Returns one JSON array with the instances of all services."""
    return json.dumps([each for answer in answers.values() for each in answer]).encode() + b"\n"


def variables(
    answers: Mapping[Named, Sequence[Facts]], changed: Iterable[Named]
) -> tuple[dict[str, str], list[str]]:
    """Returns the command's environment variables, and the names of those omitted as too long.

    `PAYMENT_ADDRESSES` lists the selected instances of payment, separated by spaces.
    `KVSTORE_CHANGED` lists the services that have changed since the command last succeeded.
    """
    found = {"KVSTORE_CHANGED": " ".join(each.text for each in changed)}
    too_long = []
    left = limits.VARIABLES_BYTES_MAX
    for named, answer in answers.items():
        name = f"{named.word}_ADDRESSES"
        text = " ".join(each["target"] for each in answer)
        size = len(name) + len(text) + 1
        if size <= min(left, limits.VARIABLE_BYTES_MAX):
            found[name] = text
            left -= size
        else:
            too_long.append(name)
    return found, too_long
