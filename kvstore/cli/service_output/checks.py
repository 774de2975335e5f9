"""Parses server-side health checks from flags and JSON."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kvstore.agent.config import ConfigError, distinct_checks, parse_probe
from kvstore.cli.exits import bad_args
from kvstore.client.registry.values import Check, check_of
from kvstore.model.checks import spec
from kvstore.model.fields import PROBES


def from_options(specs: Iterable[str]) -> tuple[Check, ...]:
    """Parses --check values: `http://…`, `/path`, `tcp`, `tcp://host:port`, `grpc`,
    `grpc://host:port/service`."""
    try:
        return _values(
            distinct_checks(spec.validate(spec.Check(probe=parse_probe(each))) for each in specs)
        )
    except (ConfigError, spec.BadCheckError) as error:
        raise bad_args(f"--check: {error}") from None


def of_json(value: Any) -> tuple[Check, ...]:
    """Parses an instance's `checks` field, as printed by `get -w json`."""
    if not isinstance(value, list):
        raise bad_args("invalid JSON field checks: expected a list")
    try:
        return _values(map(spec.check_from_json, value))
    except spec.BadCheckError as error:
        raise bad_args(f"invalid JSON field checks: {error}") from None


def _values(checks: Iterable[spec.Check]) -> tuple[Check, ...]:
    result = []
    for each in checks:
        if each.kind not in PROBES:
            raise bad_args(
                f"{each.kind} checks require an agent (`kvstore agent run --check …`); the "
                "cluster runs only http, tcp and grpc checks"
            )
        result.append(check_of(each, each.kind, each.probe, each.interval_s, each.timeout_s))
    return tuple(result)
