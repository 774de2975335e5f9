"""Tests for the import plan."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.agent.importer.http_client import split_place
from kvstore.agent.importer.plan import Here, Plan, plan, plan_removal
from kvstore.agent.importer.source import Seen
from kvstore.model.instances import Instance, Status, decode, encode
from kvstore.model.names import InstanceName
from kvstore.registry.lifecycle import after_override

ORIGIN = "consul http://old:8500"


def instance(id_: str, **fields: Any) -> Instance:
    wanted = {"address": f"10.0.0.{id_}", "ports": {"main": 80}, **fields}
    return Instance(namespace="default", service="web", id=id_, **wanted)


class World:
    """A local registry that plans are applied to."""

    def __init__(self) -> None:
        self.here: dict[InstanceName, Here] = {}
        self.revision = 1

    def put(self, one: Instance) -> None:
        self.revision += 1
        # Round-trip through the stored encoding.
        self.here[one.name] = Here(decode(encode(one), one.name), self.revision)

    def copy(self, *seen: Instance, **options: Any) -> Plan:
        complete = options.pop("complete", True)
        made = plan(
            Seen(seen, {}, complete), self.here, ORIGIN, 5_000, **{"first": False, **options}
        )
        for name, revision, after in made.changes:
            assert revision == (self.here[name].revision if name in self.here else 0)
            if after is None:
                del self.here[name]
            else:
                self.put(after)
        return made

    def statuses(self) -> dict[str, Status]:
        return {name.id: each.instance.status for name, each in self.here.items()}


def test_copies_are_updated_and_removed_with_their_originals() -> None:
    world = World()
    world.copy(instance("1"), instance("2", ttl_s=90, grace_s=30))
    (one, two) = (each.instance for each in world.here.values())
    assert (two.ttl_s, two.lease, one.reason.line) == (0, 0, f"registered: imported from {ORIGIN}")
    again = world.copy(instance("1"), instance("2", ttl_s=90, grace_s=30))
    assert (again.changes, again.same) == ([], 2)
    world.copy(instance("1", reported=Status.DOWN))
    assert world.statuses() == {"1": Status.DOWN}
    assert world.here[one.name].instance.reason.code == "check_failed"


def test_operator_override_on_a_copy_is_preserved() -> None:
    world = World()
    world.copy(instance("1"))
    (one,) = world.here.values()
    world.put(after_override(one.instance, Status.DRAINING, "", 1))
    world.copy(instance("1", tags=("new",)))
    assert world.statuses() == {"1": Status.DRAINING}


def test_direct_registrations_are_not_overwritten() -> None:
    world = World()
    world.copy(instance("1"), instance("2"))
    world.put(instance("1", tags=("own",)))
    world.put(instance("x", address="10.0.0.2"))  # instance 2 under another ID
    made = world.copy(instance("1"), instance("2"))
    assert {name.id for name in made.moved} == {"1", "2"}
    assert set(world.statuses()) == {"1", "x"}
    # They deregister locally while the source still lists them.
    world.here.clear()
    assert not world.copy(instance("1"), instance("2"), moved=made.moved).changes


@pytest.mark.parametrize("doubt", [{"complete": False}, {"first": True}])
def test_nothing_is_removed_when_the_source_may_be_incomplete(doubt: dict[str, Any]) -> None:
    world = World()
    world.copy(instance("1"))
    assert [name.id for name in world.copy(**doubt).doubtful] == ["1"]
    assert not world.copy().doubtful
    assert not world.here


def test_invalid_instances_are_reported() -> None:
    made = World().copy(instance("1", address="a b"), instance("2", weight=-1))
    assert made.left_out == {
        "web/1": "address 'a b' is neither an IP address nor a host name",
        "web/2": "invalid weight -1: must be between 0 and 65535",
    }


def test_clean_removes_only_copies() -> None:
    world = World()
    world.copy(instance("1"))
    world.put(instance("2"))
    assert not plan_removal(world.here, "eureka http://other").changes
    for origin in ("", ORIGIN):
        assert [change.name.id for change in plan_removal(world.here, origin).changes] == ["1"]


@pytest.mark.parametrize(
    ("url", "place", "user"),
    [
        ("consul:8500", "http://consul:8500/x", ""),
        ("https://me:a%40b@h:1/eureka/", "https://h:1/eureka", "me:a@b"),
    ],
)
def test_source_url_parsing(url: str, place: str, user: str) -> None:
    assert split_place(url, "/x") == (place, user)


def test_a_stored_copy_with_a_wildcard_address_still_gets_health_changes() -> None:
    world = World()
    world.copy(instance("1"))
    (one,) = world.here.values()
    world.put(one.instance._replace(address="0.0.0.0"))
    world.copy(instance("1", address="0.0.0.0", reported=Status.DOWN))
    assert world.statuses() == {"1": Status.DOWN}
