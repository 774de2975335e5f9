"""Computes the transitive set of resources that one client needs. Performs no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, Protocol

from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType


class VisibleResource(Protocol):
    """A resource as visible to the client."""

    @property
    def version(self) -> str:
        """ABSENT if the resource does not exist."""

    @property
    def refers_to(self) -> tuple[Reference, ...]:
        """The other resources that this one depends on."""

    @property
    def size_bytes(self) -> int:
        """The encoded size of the resource."""


type Lookup = Callable[[Reference], VisibleResource | None]
"""Looks up a resource, returning None if it has not been built yet."""


class Dependencies:
    """The resources that one client needs."""

    def __init__(self, lookup: Lookup) -> None:
        self._lookup = lookup
        self.names: Final[Mapping[ResourceType, dict[str, bool]]] = {
            kind: {} for kind in ResourceType
        }
        """The names of all needed resources, by type, and whether each is known not to exist."""
        self._leads_to: dict[Reference, tuple[Reference, ...]] = {}
        self.unbuilt: Final[Mapping[ResourceType, set[str]]] = {
            kind: set() for kind in ResourceType
        }
        """The names of resources that are not built yet, so their dependencies are unknown."""
        self.may_have_unused = False
        """Whether the set may contain resources that are no longer needed."""

    @property
    def is_complete(self) -> bool:
        """Whether all needed resources have been built."""
        return not any(self.unbuilt.values())

    def add(self, references: Iterable[Reference]) -> list[Reference]:
        """Adds resources and their transitive dependencies. Returns those that are new."""
        pending = [each for each in references if each.name not in self.names[each.type]]
        new = []
        while pending:
            each = pending.pop()
            if each.name in self.names[each.type]:
                continue
            new.append(each)
            resource = self._lookup(each)
            self.names[each.type][each.name] = resource is not None and not resource.version
            if resource is None:
                self.unbuilt[each.type].add(each.name)
            elif resource.refers_to:
                self._leads_to[each] = resource.refers_to
                pending += resource.refers_to
        return new

    def update(self, reference: Reference) -> list[Reference]:
        """Updates the set after a resource was built or rebuilt. Returns the newly needed
        resources."""
        resource = self._lookup(reference)
        if resource is None or reference.name not in self.names[reference.type]:
            return []
        self.unbuilt[reference.type].discard(reference.name)
        self.names[reference.type][reference.name] = not resource.version
        before = self._leads_to.get(reference, ())
        if before == resource.refers_to:
            return []
        self._leads_to[reference] = resource.refers_to
        self.may_have_unused |= not set(resource.refers_to).issuperset(before)
        return self.add(resource.refers_to)

    def prune(self, roots: Iterable[Reference]) -> list[Reference]:
        """Removes and returns all resources that are unreachable from `roots`."""
        self.may_have_unused = False
        reached: set[Reference] = set()
        pending = list(roots)
        while pending:
            each = pending.pop()
            if each not in reached:
                reached.add(each)
                pending += self._leads_to.get(each, ())
        dropped = [
            Reference(kind, name)
            for kind, names in self.names.items()
            for name in names
            if (kind, name) not in reached
        ]
        for each in dropped:
            del self.names[each.type][each.name]
            self._leads_to.pop(each, None)
            self.unbuilt[each.type].discard(each.name)
        return dropped
