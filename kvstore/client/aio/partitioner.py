"""The asyncio client's partitioner, which tracks group membership with a tree cache."""

# ruff: noqa: ASYNC109 - both clients take the same timeout arguments

from __future__ import annotations

from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.context_manager import ContextManagerBase
from kvstore.client.aio.recipe_base import Holder, awaited
from kvstore.client.aio.tree import AsyncTreeCache
from kvstore.client.recipes.partitioner import PartitionerBase, PartitionerRecipe
from kvstore.client.recipes.steps import deadline_of
from kvstore.client.recipes.tree import TreeChange, TreeEvent
from kvstore.client.recipes.wait_queue import queue_prefix

__all__ = ("AsyncPartitioner",)


class AsyncPartitioner(ContextManagerBase, Holder[PartitionerRecipe], PartitionerBase):
    """A member of a group that divides a set of items; see `Client.partitioner`.

    Used as a context manager, it joins the group on entry and leaves on exit.
    """

    acquire = awaited(PartitionerRecipe.acquire)
    release = awaited(PartitionerRecipe.release)
    wait_change = awaited(PartitionerRecipe.wait_change)
    members = awaited(PartitionerRecipe.members)

    def __init__(self, connection: AsyncConnection, recipe: PartitionerRecipe) -> None:
        super().__init__(connection, recipe)
        self._members: AsyncTreeCache | None = None

    async def join(self, timeout: float | None = None) -> None:
        """Joins the group. Call `acquire` afterwards to obtain items.

        Args:
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Raises:
            LockTimeoutError: The timeout expired.
            PreconditionError: This object has already joined.
        """
        await self._close_member_cache()
        deadline = deadline_of(self._connection.clock(), timeout)
        await self._connection.run(self._recipe.join(timeout))
        members = AsyncTreeCache(self._connection, queue_prefix(self._recipe.members_name))
        members.listen(lambda event: self._on_members_changed(members, event))
        try:
            self._members = await members.start()
        except BaseException:
            await self._connection.run(self._recipe.leave_by(deadline))
            raise

    async def leave(self) -> None:
        """Releases all items and leaves the group."""
        await self._close_member_cache()
        await self._connection.run(self._recipe.part())

    def _on_members_changed(self, members: AsyncTreeCache, event: TreeEvent) -> None:
        keys = [kv.key for kv in members.items()]
        self._recipe.see(keys, members.revision, reloaded=event.change is TreeChange.REREAD)

    async def _close_member_cache(self) -> None:
        members, self._members = self._members, None
        if members is not None:
            await members.close()

    _on_enter, _on_exit = join, leave
