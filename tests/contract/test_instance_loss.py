"""When instances die, every watcher and lookup loses them within the TTL and the grace period.

Each way to register has three services, in which one, some and all instances die. All of them run
at the same time on one member, and the tests then examine what each observer saw.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from kvstore.base.extension import installed
from tests.contract.declarations import DNS, LISTENERS, ROUTE_SETS
from tests.contract.drivers import new_name
from tests.contract.members import Member, single_member
from tests.contract.observers import OBSERVERS, Observer
from tests.contract.registrants import GRACE_S, REGISTRANTS, REGISTRY, Registrant
from tests.support.time_limits import until, within_s

pytestmark = [
    pytest.mark.integration,
    pytest.mark.process,
    pytest.mark.timeout(600),
    pytest.mark.no_pauses("instances must die within one grace period to be held together"),
]

TTL_S = 3
SURVIVOR_TTL_S = 600
"""A slow host must not make a surviving instance miss its heartbeat."""
DELIVERY_S = 1.0
ADDRESSES = tuple(f"10.77.0.{number}" for number in range(1, 5))
DEATHS = {"one": 1, "some": 3, "all": len(ADDRESSES)}
"""Three deaths exceed the threshold of self-preservation."""
FLAGS = (
    "--enable-agentless-checks",
    "--zookeeper-min-session-timeout=1s",
    f"--zookeeper-max-session-timeout={SURVIVOR_TTL_S}s",
)


def is_covered(way: type[Registrant]) -> bool:
    """Returns whether self-preservation covers the instances that are registered in this way."""
    if way.self_preservation is not None:
        return way.self_preservation
    return any(it.self_preservation and way.driver.listener in it.listeners for it in installed())


class Outage:
    """One service, whose first instances die."""

    def __init__(self, member: Member, way: type[Registrant], deaths: int) -> None:
        self.member, self.way, self.service = member, way, new_name()
        self.doomed = [way(member, self.service, it, TTL_S) for it in ADDRESSES[:deaths]]
        self.others = [way(member, self.service, it, SURVIVOR_TTL_S) for it in ADDRESSES[deaths:]]
        self.survivors = set(ADDRESSES[deaths:])
        self.is_held = is_covered(way) and deaths > 1
        self.observers: list[Observer] = []
        self.seen: dict[str, set[str]] = {}
        """The addresses that each observer had in the end."""
        self.registered: set[str] = set()
        self.heartbeats: Future[None] = Future()

    def register(self, stack: ExitStack, pool: ThreadPoolExecutor, over: threading.Event) -> None:
        """Registers the instances, and keeps them alive until `over` is set. It waits for them,
        because the processes of all services would overload the host if they started together."""
        if self.way.self_preservation is not None:
            settings = {"guard_enabled": self.way.self_preservation}
            self._call("SetSettings", settings=settings)
        for each in (*self.others, *self.doomed):
            each.start()
            stack.callback(each.die)
        self.heartbeats = pool.submit(keep_alive, self, over)
        self._wait_for_all(self._registered, f"{self.way.__name__} registers")

    def observe(self, stack: ExitStack) -> None:
        """Starts the observers, and waits until each has seen all instances."""
        self.observers = [each(self.member, self.service, stack) for each in OBSERVERS]
        for each in self.observers:
            what = f"{type(each).__name__} sees all instances of {self.way.__name__}"
            self._wait_for_all(each.addresses, what)

    def _wait_for_all(self, addresses: Callable[[], set[str]], what: str) -> None:
        until(lambda: self.heartbeats.done() or addresses() == set(ADDRESSES), what)
        if self.heartbeats.done():
            self.heartbeats.result()  # They end early only with an error.

    def record(self) -> bool:
        """Records what the observers see, and returns whether that is the expected outcome."""
        self.seen = {type(each).__name__: each.addresses() for each in self.observers}
        self.registered = self._registered()
        if self.is_held:
            return True
        is_removed = self.registered == self.survivors or not self.way.is_removed
        return is_removed and all(each == self.survivors for each in self.seen.values())

    def _registered(self) -> set[str]:
        found = self._call("GetInstances", selection={"health": "ALL"})
        return {each.address for each in found.instances}

    def _call(self, method: str, **fields: object):
        return self.member.rpc(f"{REGISTRY}{method}", service={"service": self.service}, **fields)


def keep_alive(outage: Outage, over: threading.Event) -> None:
    while not over.wait(TTL_S / 3):
        for each in outage.doomed:
            each.keep_alive()


def crash(outage: Outage) -> None:
    for each in outage.doomed:
        each.keep_alive()
    for each in outage.doomed:
        each.die()


@pytest.fixture(scope="module")
def outages(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[dict[tuple[type[Registrant], str], Outage]]:
    with single_member(tmp_path_factory.mktemp("loss"), FLAGS) as member, ExitStack() as stack:
        cases = {
            (way, name): Outage(member, way, deaths)
            for way in REGISTRANTS
            for name, deaths in DEATHS.items()
        }
        over = threading.Event()
        with ThreadPoolExecutor(len(cases)) as pool:
            try:
                for outage in cases.values():
                    outage.register(stack, pool, over)
                for outage in cases.values():
                    outage.observe(stack)
            finally:
                over.set()
            for outage in cases.values():
                outage.heartbeats.result()
            list(pool.map(crash, cases.values()))
        time.sleep(TTL_S + GRACE_S)
        deadline = time.monotonic() + within_s(DELIVERY_S)
        waiting = list(cases.values())
        while (
            waiting := [it for it in waiting if not it.record()]
        ) and time.monotonic() < deadline:
            time.sleep(0.1)
        yield cases


@pytest.mark.parametrize("deaths", DEATHS)
@pytest.mark.parametrize("way", REGISTRANTS, ids=lambda way: way.__name__)
def test_every_observer_loses_dead_instances(
    outages: dict[tuple[type[Registrant], str], Outage], way: type[Registrant], deaths: str
) -> None:
    outage = outages[way, deaths]
    assert outage.seen.keys() == {each.__name__ for each in OBSERVERS}
    if outage.is_held:
        # Those that missed their heartbeats before the threshold was reached are DOWN, and so are
        # those that the survivors can replace.
        assert outage.registered == set(ADDRESSES)
        held = outage.seen["RegistryLookup"] - outage.survivors
        assert held or outage.survivors
        if not outage.survivors:
            assert outage.seen == dict.fromkeys(outage.seen, held)
        assert all(each >= outage.survivors for each in outage.seen.values())
    else:
        assert outage.seen == dict.fromkeys(outage.seen, outage.survivors)
        assert outage.registered == (outage.survivors if way.is_removed else set(ADDRESSES))


@pytest.mark.parametrize(
    ("classes", "listeners"),
    [(OBSERVERS, LISTENERS), (REGISTRANTS, [each for each in LISTENERS if each != DNS])],
    ids=["OBSERVERS", "REGISTRANTS"],
)
def test_every_api_is_covered(classes: tuple[type, ...], listeners: list[str]) -> None:
    used = [each.driver for each in classes]
    assert {each.listener for each in used if not each.routes} >= set(listeners)
    assert {each.routes for each in used} >= set(ROUTE_SETS)
