"""Tests for the import plan."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.agent.importer.http_client import split_url
from kvstore.agent.importer.plan import ImportPlan, LocalInstance, plan, plan_removal
from kvstore.agent.importer.source import SourceSnapshot
from kvstore.model.instances import Instance, Status, decode, encode
from kvstore.model.names import InstanceName
from kvstore.registry.lifecycle import after_override

ORIGIN = "consul http://old:8500"


def instance(id_: str, **fields: Any) -> Instance:
    attributes = {"address": f"10.0.0.{id_}", "ports": {"main": 80}, **fields}
    return Instance(namespace="default", service="web", id=id_, **attributes)


class LocalRegistry:
    """A local registry that plans are applied to."""

    def __init__(self) -> None:
        self.instances: dict[InstanceName, LocalInstance] = {}
        self.revision = 1

    def put(self, one: Instance) -> None:
        self.revision += 1
        # Round-trip through the stored encoding.
        self.instances[one.name] = LocalInstance(decode(encode(one), one.name), self.revision)

    def copy(self, *seen: Instance, **options: Any) -> ImportPlan:
        complete = options.pop("complete", True)
        result = plan(
            SourceSnapshot(seen, {}, complete),
            self.instances,
            ORIGIN,
            5_000,
            **{"first": False, **options},
        )
        for name, revision, after in result.changes:
            assert revision == (self.instances[name].revision if name in self.instances else 0)
            if after is None:
                del self.instances[name]
            else:
                self.put(after)
        return result

    def statuses(self) -> dict[str, Status]:
        return {name.id: each.instance.status for name, each in self.instances.items()}


def test_copies_are_updated_and_removed_with_their_originals() -> None:
    registry = LocalRegistry()
    registry.copy(instance("1"), instance("2", ttl_s=90, grace_s=30))
    (one, two) = (each.instance for each in registry.instances.values())
    assert (two.ttl_s, two.lease, one.reason.line) == (0, 0, f"registered: imported from {ORIGIN}")
    again = registry.copy(instance("1"), instance("2", ttl_s=90, grace_s=30))
    assert (again.changes, again.unchanged) == ([], 2)
    registry.copy(instance("1", reported=Status.DOWN))
    assert registry.statuses() == {"1": Status.DOWN}
    assert registry.instances[one.name].instance.reason.code == "check_failed"


def test_operator_override_on_a_copy_is_preserved() -> None:
    registry = LocalRegistry()
    registry.copy(instance("1"))
    (one,) = registry.instances.values()
    registry.put(after_override(one.instance, Status.DRAINING, "", 1))
    registry.copy(instance("1", tags=("new",)))
    assert registry.statuses() == {"1": Status.DRAINING}


def test_direct_registrations_are_not_overwritten() -> None:
    registry = LocalRegistry()
    registry.copy(instance("1"), instance("2"))
    registry.put(instance("1", tags=("own",)))
    registry.put(instance("x", address="10.0.0.2"))  # instance 2 under another ID
    result = registry.copy(instance("1"), instance("2"))
    assert {name.id for name in result.moved} == {"1", "2"}
    assert set(registry.statuses()) == {"1", "x"}
    # They deregister locally while the source still lists them.
    registry.instances.clear()
    assert not registry.copy(instance("1"), instance("2"), moved=result.moved).changes


@pytest.mark.parametrize("doubt", [{"complete": False}, {"first": True}])
def test_nothing_is_removed_when_the_source_may_be_incomplete(doubt: dict[str, Any]) -> None:
    registry = LocalRegistry()
    registry.copy(instance("1"))
    assert [name.id for name in registry.copy(**doubt).retained] == ["1"]
    assert not registry.copy().retained
    assert not registry.instances


def test_invalid_instances_are_reported() -> None:
    result = LocalRegistry().copy(instance("1", address="a b"), instance("2", weight=-1))
    assert result.skipped == {
        "web/1": "address 'a b' is neither an IP address nor a host name",
        "web/2": "invalid weight -1: must be between 0 and 65535",
    }


def test_clean_removes_only_copies() -> None:
    registry = LocalRegistry()
    registry.copy(instance("1"))
    registry.put(instance("2"))
    assert not plan_removal(registry.instances, "eureka http://other").changes
    for origin in ("", ORIGIN):
        assert [change.name.id for change in plan_removal(registry.instances, origin).changes] == [
            "1"
        ]


@pytest.mark.parametrize(
    ("url", "base_url", "user"),
    [
        ("consul:8500", "http://consul:8500/x", ""),
        ("https://me:a%40b@h:1/eureka/", "https://h:1/eureka", "me:a@b"),
    ],
)
def test_source_url_parsing(url: str, base_url: str, user: str) -> None:
    assert split_url(url, "/x") == (base_url, user)


def test_a_stored_copy_with_a_wildcard_address_still_gets_health_changes() -> None:
    registry = LocalRegistry()
    registry.copy(instance("1"))
    (one,) = registry.instances.values()
    registry.put(one.instance._replace(address="0.0.0.0"))
    registry.copy(instance("1", address="0.0.0.0", reported=Status.DOWN))
    assert registry.statuses() == {"1": Status.DOWN}


def test_copy_gets_a_new_main_port_among_the_same_ports() -> None:
    registry = LocalRegistry()
    registry.copy(instance("1", ports={"metrics": 9100, "http": 80, "admin": 81}))
    corrected = instance("1", ports={"http": 80, "metrics": 9100, "admin": 81})
    registry.copy(corrected)
    assert [each.instance.port for each in registry.instances.values()] == [80]
    assert not registry.copy(corrected).changes
