"""The lint warning type, and message fragments shared by several checks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.workloads import Workload, WorkloadIndex
from kvstore.extensions.mesh.resources.common_types import Labels
from kvstore.extensions.mesh.resources.model import AnyResource

_LIST_ITEMS_MAX: Final = 8
"""Maximum number of names listed in a message. The rest are summarized as a count."""


class LintWarning(NamedTuple):
    """A lint warning."""

    resource: AnyResource
    field: str
    """A path such as `spec.http[0].fault`, or empty for the whole resource."""
    text: str
    is_error: bool = False
    """Whether `mesh apply` rejects the resource for it."""
    redacted: str = ""
    """A text that reveals nothing of other resources, for a user who may not read them."""

    @property
    def line(self) -> int:
        """The line in the resource's manifest, or 0 if it was not read from a file."""
        path = self.field or "spec"
        while path and path not in self.resource.lines:
            path = path[: max(path.rfind("."), path.rfind("["), 0)]
        return self.resource.lines.get(path, 0)

    def __str__(self) -> str:
        return ": ".join(part for part in (str(self.resource), self.field, self.text) if part)


def format_list(names: Iterable[object]) -> str:
    """Formats names as a comma-separated list of limited length."""
    found = [str(name) for name in names]
    more = f" and {len(found) - _LIST_ITEMS_MAX} more" if len(found) > _LIST_ITEMS_MAX else ""
    return ", ".join(found[:_LIST_ITEMS_MAX]) + more if found else "none"


def describe_label_values(selector: Labels, workloads: Iterable[Workload] | WorkloadIndex) -> str:
    """Describes the existing values of the first selector label that no instance matches."""
    index = workloads if isinstance(workloads, WorkloadIndex) else WorkloadIndex(workloads)
    for name, value in selector.items():
        values = index.by(name)
        if value not in values:
            return f"existing values of `{name}`: {format_list(sorted(values))}"
    return "no instance has all of the labels"


def unknown_host(host: Host, directory: HostDirectory) -> str:
    """Returns a message about an unknown host, with a suggestion if there is one."""
    if host.service is None:
        return f"unknown host {host.name}; add a ServiceEntry for it"
    text = f"service {host.service.service} is not registered in {host.service.namespace}"
    other = sorted(
        name
        for name in directory.services
        if name.service == host.service.service and directory.may_read(name)
    )
    if other:
        return (
            f"{text} (did you mean "
            f"{format_list(f'{each.service}.{each.namespace}' for each in other)}?)"
        )
    return text
