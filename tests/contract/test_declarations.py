"""The suite reaches everything that is declared. For owned prefixes, see `test_copies`."""

from __future__ import annotations

import re

import pytest

from kvstore.base.extension import Extension, installed
from tests.contract.declarations import LISTENERS, METRICS, PEER, PORT_FLAGS, ROUTE_SETS, RPCS
from tests.contract.drivers import DRIVERS

HOW = "add a class that writes and reads one record to DRIVERS in tests/contract/drivers.py"


def test_every_port_is_a_declared_listener() -> None:
    undeclared = PORT_FLAGS - {*LISTENERS, PEER, METRICS}
    assert not undeclared, f"{undeclared} is not declared; add it to `Extension.listeners`"


@pytest.mark.parametrize("flag", LISTENERS)
def test_every_listener_has_a_driver(flag: str) -> None:
    found = any(each.listener == flag and not each.routes for each in DRIVERS)
    assert found, f'--{flag} has no driver; {HOW}, with `listener = "{flag}"`'


@pytest.mark.parametrize("name", ROUTE_SETS)
def test_every_route_set_has_a_driver(name: str) -> None:
    found = any(each.routes == name for each in DRIVERS)
    assert found, f'the routes of {name} have no driver; {HOW}, with `routes = "{name}"`'


@pytest.mark.parametrize(
    "extension", [each for each in installed() if each.audit_rules], ids=lambda each: each.name
)
def test_audit_rules_can_match(extension: Extension) -> None:
    """A misspelled rule would silently record less than it lists."""
    rules = extension.load(extension.audit_rules)
    assert {path.split("/")[1] for path in rules.rpcs} <= extension.rpcs.keys()
    assert rules.rpcs.keys() <= RPCS.keys()
    has_routes = extension.name in ROUTE_SETS or "ui.handlers" in extension.contributions
    assert not rules.routes or extension.listeners or has_routes
    for pattern in (*rules.routes, *extension.secret_paths):
        re.compile(pattern)
