"""How watches and resolvers handle the final event of an instance that they do not have."""

from __future__ import annotations

import pytest

from kvstore.client.registry.reported import GONE, ReportedInstances
from kvstore.client.registry.results import RegistryHeader, Update
from kvstore.client.registry.values import Instance, InstanceEvent, Reason, Selection
from kvstore.client.registry.view import EMPTY, apply_update

HEADER = RegistryHeader(1, 1, 9, False)
ONE, TWO = (Instance(service="api", id=id_, routable=True) for id_ in ("one", "two"))
FIRST = Update(HEADER, 2, is_snapshot=True, snapshot=(ONE,))


def event(name: str, instance: Instance) -> InstanceEvent:
    return InstanceEvent(name, Reason(name, ""), 3, instance, left=name != "registered")


def changes(*events: InstanceEvent) -> Update:
    return Update(HEADER, 3, events=events)


def test_watch_delivers_one_final_event_for_each_reported_instance() -> None:
    reported = ReportedInstances(resumes=False)
    for update in (FIRST, changes(event("unhealthy", ONE))):
        assert reported.filter(update) is update
    both = changes(event("expired", ONE), event("expired", TWO))
    assert reported.filter(both) == changes(event("expired", ONE))
    assert reported.filter(both) == Update(HEADER, 3, is_progress=True)


def test_watch_that_continues_an_earlier_one_delivers_every_final_event() -> None:
    update = changes(event("expired", ONE))
    assert ReportedInstances(resumes=True).filter(update) is update


def test_resolver_reports_an_instance_as_left_once() -> None:
    view = apply_update(EMPTY, FIRST, Selection()).view
    drained = apply_update(view, changes(event("drained", ONE)), Selection())
    assert drained.left == (ONE,)
    assert not apply_update(drained.view, changes(event("deregistered", ONE)), Selection())


def test_resolver_keeps_an_instance_that_registered_again_during_a_gap() -> None:
    view = apply_update(EMPTY, FIRST, Selection()).view
    events = (event("expired", ONE), event("registered", ONE))
    update = Update(HEADER, 3, is_snapshot=True, snapshot=(ONE,), events=events)
    assert apply_update(view, update, Selection()).view.candidates == (ONE,)


@pytest.mark.parametrize("resumes", [False, True])
def test_watch_ends_the_instances_whose_removal_the_cluster_does_not_know(resumes: bool) -> None:
    reported = ReportedInstances(resumes=resumes)
    reported.filter(Update(HEADER, 2, is_snapshot=True, snapshot=(ONE, TWO)))
    assert not reported.filter(Update(HEADER, 5, is_snapshot=True)).events
    restored = Update(HEADER, 9, is_snapshot=True, unselected=(TWO.name,))
    assert reported.filter(restored).events == (InstanceEvent("deregistered", GONE, 9, ONE, True),)
    assert not reported.filter(restored).events
