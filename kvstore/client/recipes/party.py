"""Party recipe: a group in which each membership lasts as long as its lease."""

from __future__ import annotations

from kvstore.client.recipes.holder import HolderRecipe
from kvstore.client.recipes.steps import (
    RecipeGenerator,
)
from kvstore.client.recipes.wait_queue import (
    Contender,
)

__all__ = ("PartyRecipe",)


class PartyRecipe(HolderRecipe):
    """One member of a party. Its key is NAME/LEASE, with the identifier as the value."""

    kind = "membership of"

    def join(self, timeout: float | None = None) -> RecipeGenerator[None]:
        """Joins the party, or rejoins after a lost lease. Does nothing if already a member.

        Args:
            timeout: Maximum wait in seconds, or None for no limit beyond the client's timeout.

        Raises:
            LockTimeoutError: The timeout expired.
        """
        if not self.held:
            yield from self.enter(self.take_own_key, timeout)

    def part(self) -> RecipeGenerator[None]:
        """Leaves the party. Does nothing if not a member."""
        return self.leave()

    def members(self) -> RecipeGenerator[tuple[Contender, ...]]:
        """Returns the current members, in order of joining."""
        return self.contenders()
