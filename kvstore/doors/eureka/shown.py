"""Keeps what Eureka's clients are shown: a state of all instances, and the latest changes.

    catalog ─names of what changed─► Follower ─► State (never changed, only replaced) ─► lists

Clients hold the whole list, apply the changes, and count instances by status. If their count
differs from the server's, they fetch everything again, and all of them at the same time. So:

1. Count, list and changes in one answer belong to the same state, and states only get newer.
2. A change is shown for `WINDOW_S`, with the instance's latest state. A client that asks more often
   misses nothing.
3. Changes from before this member started are not known, and neither are those that were dropped
   because there were too many. Then the whole list takes the place of the changes. A client that
   has all of it and a few instances more counts too many, and only such a client asks again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from kvstore.doors.eureka import limits
from kvstore.doors.eureka.forms import Form
from kvstore.doors.http.turns import Turn
from kvstore.model.eureka import app_of, to_eureka
from kvstore.model.instances import Instance, eureka_status
from kvstore.model.names import DEFAULT_NAMESPACE, InstanceName, ServiceName
from kvstore.model.routability import StandbyRule
from kvstore.registry.catalog import Catalog, Delta, Entry
from kvstore.registry.selection import HEALTHY

__all__ = ("EMPTY", "Application", "Change", "Follower", "Shown", "State")


def _status(instance: Instance, rule: StandbyRule | None) -> str:
    """Eureka has no weights, so only a status keeps clients away from an instance on standby."""
    if rule is not None and instance.routable and rule.excludes(instance):
        return "DOWN" if instance.stale else "OUT_OF_SERVICE"
    return eureka_status(instance.status)


class Shown:
    """One instance as lists show it. Its text is made once."""

    __slots__ = ("_texts", "app", "entry", "status", "vips")

    def __init__(self, entry: Entry, instance: Instance, rule: StandbyRule | None = None) -> None:
        self.entry = entry
        self.app = app_of(instance)
        self.status = _status(instance, rule)
        self.vips: tuple[frozenset[str], frozenset[str]] | None = None
        """The virtual addresses of the instance, plain and secure ones, once somebody has asked for
        one."""
        self._texts: dict[Form, bytes] = {}

    def text(self, form: Form) -> bytes:
        """Returns the record of the instance."""
        text = self._texts.get(form)
        if text is None:
            text = self._texts[form] = form.instance(
                {**to_eureka(self.entry.known), "status": self.status}
            )
        return text


class Change:
    """The last change of an instance."""

    __slots__ = ("_texts", "at", "gone", "shown")

    def __init__(self, shown: Shown, at: float, *, gone: bool) -> None:
        self.shown = shown
        self.at = at
        self.gone = gone
        self._texts: dict[Form, bytes] = {}

    def text(self, form: Form) -> bytes:
        """Returns the record of the instance, which says so if the instance is gone."""
        if not self.gone:
            return self.shown.text(form)
        text = self._texts.get(form)
        if text is None:
            record = to_eureka(self.shown.entry.known)
            text = self._texts[form] = form.instance({**record, "actionType": "DELETED"})
        return text


class Application:
    """The instances of one service that were registered under one name."""

    __slots__ = ("instances", "name", "service", "statuses")

    def __init__(
        self, service: ServiceName, name: str, instances: Mapping[InstanceName, Shown]
    ) -> None:
        self.service = service
        self.name = name
        self.instances = dict(instances)
        self.statuses = Counter(shown.status for shown in self.instances.values())

    def put(self, shown: Shown) -> None:
        """Adds an instance. This is only allowed while no state has this application."""
        self.remove(shown.entry.name)
        self.instances[shown.entry.name] = shown
        self.statuses[shown.status] += 1

    def remove(self, name: InstanceName) -> None:
        """Removes an instance, under the same condition."""
        before = self.instances.pop(name, None)
        if before is not None:
            self.statuses[before.status] -= 1


_Key = tuple[ServiceName, str]


class State(NamedTuple):
    """Everything as of one revision."""

    revision: int
    applications: Mapping[_Key, Application]
    changes: Sequence[Change]
    """The changes, the oldest first."""
    is_complete: bool
    """Whether these are all changes of the last `WINDOW_S`."""
    best_before: float
    """The time when some changes have to be forgotten, even if nothing else has happened."""
    heard: int
    """The follower's count of news at that time."""


EMPTY: Final = State(0, MappingProxyType({}), (), is_complete=False, best_before=0.0, heard=-1)


class Follower:
    """Notes the names of what changes, and looks at the instances when somebody asks for a list."""

    def __init__(self, catalog: Catalog, clock: Callable[[], float]) -> None:
        self._catalog = catalog
        self._clock = clock
        self.heard = 0
        """Grows when there is something new."""
        self._anew = True
        self._named: dict[InstanceName, Entry | None] = {}
        """The instances to look at, and the last state of those that are gone. A client that comes
        from another member may know such an instance, though it was never shown here."""
        self._shown: dict[InstanceName, Shown] = {}
        self._rules: dict[ServiceName, StandbyRule] = {}
        """The standby rules of the services that have instances on standby."""
        self._touched: set[ServiceName] = set()
        """Services whose rule may have changed."""
        self._applications: dict[_Key, Application] = {}
        self._untold: set[_Key] = set()
        """No state has these applications yet, so they may be changed."""
        self._changes: dict[tuple[InstanceName, str], Change] = {}
        self._known_since = 0.0
        """All changes since this time are known."""
        self._subscription = catalog.subscribe(self._told)

    def close(self) -> None:
        """Stops following the catalog."""
        self._subscription.close()

    def _told(self, deltas: Sequence[Delta] | None) -> None:
        if deltas is None:
            self._anew = True
        else:
            ours = [delta for delta in deltas if delta.name.namespace == DEFAULT_NAMESPACE]
            if not ours:
                return
            if not self._anew:
                for delta in ours:
                    self._named[delta.name] = delta.before if delta.after is None else None
                # Maybe nobody ever asks for a list.
                self._anew = len(self._named) > limits.CHANGES_MAX
        if self._anew:
            self._named.clear()
        self.heard += 1

    async def renewed(self, turn: Turn) -> State:
        """Returns the newest state. Only one caller may do this at a time. If it gives up, the next
        one does the rest."""
        now = self._clock()
        while self._anew or self._named or self._touched:
            if self._anew:
                self._anew = False
                self._known_since = now
                self._named = dict.fromkeys([*self._shown, *self._all_names()])
            while self._named:
                self._look_at(*self._named.popitem(), now)
                if turn.due:
                    await turn.pause()
            while self._touched:
                self._update_rule(self._touched.pop())
                if turn.due:
                    await turn.pause()
        self._forget(now)
        self._untold.clear()
        is_complete = now - self._known_since >= limits.WINDOW_S
        lasting = is_complete and not self._changes
        return State(
            self._catalog.revision,
            dict(self._applications),
            list(self._changes.values()),
            is_complete,
            float("inf") if lasting else now + limits.WINDOW_S / 4,
            self.heard,
        )

    def _update_rule(self, service: ServiceName) -> None:
        """Recomputes a service's standby rule, and queues its instances if the rule has changed."""
        found = self._catalog.services.get(service)
        rule = HEALTHY.standby_rule(found.instances() if found is not None else ())
        if rule != self._rules.pop(service, StandbyRule()):
            for entry in found.entries.values() if found is not None else ():
                self._named.setdefault(entry.name, None)
        if any(rule):
            self._rules[service] = rule

    def _all_names(self) -> Iterable[InstanceName]:
        for of, service in self._catalog.services.items():
            if of.namespace == DEFAULT_NAMESPACE:
                for entry in service.entries.values():
                    yield entry.name

    def _look_at(self, name: InstanceName, gone: Entry | None, now: float) -> None:
        """Compares the shown state of an instance with the present one."""
        entry = self._catalog.entry(name)
        before = self._shown.get(name)
        rule = self._rules.get(name.of)
        if before is None or before.entry is not entry:
            self._touched.add(name.of)
        elif before.status == _status(before.entry.known, rule):
            return
        instance = entry.instance if entry is not None else None
        after = None if entry is None or instance is None else Shown(entry, instance, rule)
        if before is not None and (after is None or after.app != before.app):
            del self._shown[name]
            self._application(before).remove(name)
            self._note(Change(before, now, gone=True))
        if after is not None:
            self._shown[name] = after
            self._application(after).put(after)
            self._note(Change(after, now, gone=False))
        elif before is None and gone is not None and gone.instance is not None:
            self._note(Change(Shown(gone, gone.instance), now, gone=True))

    def _application(self, shown: Shown) -> Application:
        """Returns the application of an instance, in a form that may be changed."""
        key = shown.entry.name.of, shown.app
        found = self._applications.get(key)
        if found is None or key not in self._untold:
            found = Application(*key, found.instances if found is not None else {})
            self._applications[key] = found
            self._untold.add(key)
        return found

    def _note(self, change: Change) -> None:
        key = change.shown.entry.name, change.shown.app
        self._changes.pop(key, None)
        self._changes[key] = change

    def _forget(self, now: float) -> None:
        """Drops changes that are old or too many, and applications without instances."""
        too_many = len(self._changes) - limits.CHANGES_MAX
        old = []
        for number, (key, change) in enumerate(self._changes.items()):
            if number < too_many:
                self._known_since = change.at
            elif change.at >= now - limits.WINDOW_S:
                break
            old.append(key)
        for key in old:
            del self._changes[key]
        for application in self._untold:
            if not self._applications[application].instances:
                del self._applications[application]
