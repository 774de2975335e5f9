"""A warning about a document in force, and words that many warnings need."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from kvstore.mesh.lint.directory import Directory
from kvstore.mesh.lint.selecting import Selectable
from kvstore.mesh.model import AnyDocument
from kvstore.mesh.names import Host
from kvstore.mesh.shapes import Labels
from kvstore.mesh.workloads import Workload

__all__ = ("Advice", "listed", "seen_values", "unknown_host")

_LISTED: Final = 8
"""How many names a sentence lists. The others are only counted."""


class Advice(NamedTuple):
    """A warning."""

    document: AnyDocument
    field: str
    """A path such as `spec.http[0].fault`. Empty for the whole document."""
    text: str

    @property
    def line(self) -> int:
        """The line in the file that the document comes from. 0 if it comes from none."""
        path = self.field or "spec"
        while path and path not in self.document.lines:
            path = path[: max(path.rfind("."), path.rfind("["), 0)]
        return self.document.lines.get(path, 0)

    def __str__(self) -> str:
        return ": ".join(part for part in (str(self.document), self.field, self.text) if part)


def listed(names: Iterable[object]) -> str:
    """Lists some names in a sentence."""
    found = [str(name) for name in names]
    more = f" and {len(found) - _LISTED} more" if len(found) > _LISTED else ""
    return ", ".join(found[:_LISTED]) + more if found else "none"


def seen_values(wanted: Labels, workloads: Iterable[Workload] | Selectable) -> str:
    """Takes the first label whose wanted value no instance has, and says which values there are."""
    among = workloads if isinstance(workloads, Selectable) else Selectable(workloads)
    for name, value in wanted.items():
        values = among.by(name)
        if value not in values:
            return f"seen values of `{name}`: {listed(sorted(values))}"
    return "no instance carries all of its labels"


def unknown_host(host: Host, directory: Directory) -> str:
    """Says that there is nothing behind a host, and which one was probably meant."""
    if host.service is None:
        return f"nobody knows {host.name}; write a ServiceEntry for it"
    text = f"the registry has no service {host.service.service} in {host.service.namespace}"
    other = directory.elsewhere(host.service.service)
    if other:
        return f"{text}; there is {listed(f'{each.service}.{each.namespace}' for each in other)}"
    return text
