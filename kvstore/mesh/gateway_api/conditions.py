"""Says how a document of the Gateway API fares, in the specification's words.

These conditions follow from the resources alone. `lint` warns about them, and `kvstore.mesh.status`
combines them with the state of the registry and of running gateways.
"""

from __future__ import annotations

from typing import Final, NamedTuple

__all__ = (
    "ACCEPTED",
    "CONFLICTED",
    "PROGRAMMED",
    "RESOLVED",
    "Condition",
)

ACCEPTED: Final = "Accepted"
"""Whether the parent takes the document, or the gateway the listener."""
RESOLVED: Final = "ResolvedRefs"
"""Whether everything that the document refers to may be used."""
CONFLICTED: Final = "Conflicted"
"""Whether another listener has the same port and host."""
PROGRAMMED: Final = "Programmed"
"""Whether a running gateway serves it. Only `kvstore.mesh.status` can determine that."""


class Condition(NamedTuple):
    """One condition of a document, or of its relation to a parent."""

    key: bytes
    """The key of the document."""
    about: str
    """The parent (`Gateway shop/web, http`) or the own listener (`listener http`). Empty for the
    whole document."""
    type: str
    is_true: bool
    reason: str
    """One word of the specification."""
    text: str = ""
    field: str = ""
    """The field that is to blame: `spec.parentRefs[0]`."""

    @property
    def is_good(self) -> bool:
        """Whether it is as it should be."""
        return self.is_true is (self.type != CONFLICTED)
