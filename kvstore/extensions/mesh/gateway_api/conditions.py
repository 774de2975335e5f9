"""Status conditions of Gateway API resources, in the specification's terms.

These conditions depend only on the resources. `lint` warns about them, and
`kvstore.extensions.mesh.status` combines them with the state of the registry and of running
gateways.
"""

from __future__ import annotations

from typing import Final, NamedTuple

ACCEPTED: Final = "Accepted"
"""Whether the parent accepts the resource, or the gateway accepts the listener."""
RESOLVED: Final = "ResolvedRefs"
"""Whether all references of the resource are valid and permitted."""
CONFLICTED: Final = "Conflicted"
"""Whether another listener has the same port and hostname."""
PROGRAMMED: Final = "Programmed"
"""Whether a running gateway serves it. Only `kvstore.extensions.mesh.status` can determine that."""


class ResourceCondition(NamedTuple):
    """A condition of a resource, or of its attachment to a parent."""

    key: bytes
    """The resource's key."""
    about: str
    """The parent (`Gateway shop/web, http`) or listener (`listener http`). Empty for the whole
    resource."""
    type: str
    is_true: bool
    reason: str
    """A reason defined by the specification."""
    text: str = ""
    field: str = ""
    """The offending field, such as `spec.parentRefs[0]`."""

    @property
    def is_good(self) -> bool:
        """Whether the condition is in its healthy state."""
        return self.is_true is (self.type != CONFLICTED)
