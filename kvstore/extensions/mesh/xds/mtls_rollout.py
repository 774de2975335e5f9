"""Applies a change from or to the mutual TLS mode DISABLE in stages, so that no request fails.

Callers and servers receive a change at different times, possibly from different members. Between
PERMISSIVE and STRICT that is harmless, because callers use mutual TLS in both. Otherwise they
switch transports, and a server must accept both until all have switched:

1. Servers accept both transports. Callers keep the old one.
2. Callers switch.
3. Servers apply the new mode.

Each member runs the stages for its own clients. Other resources are never held back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from kvstore.extensions.mesh.access import PeerAuthentication
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policies import Policies

STAGE_ACK_S: Final = 2.0
"""Maximum wait for this member's clients to acknowledge a stage of a mutual TLS rollout."""
STAGE_POLL_S: Final = 0.05
STAGE_S: Final = 0.5
"""The further duration of a stage, for the clients of other members and for requests in flight."""


class MtlsRollout:
    """Derives the policies to serve from the stored ones."""

    def __init__(self, on_stage: Callable[[], None], is_acknowledged: Callable[[], bool]) -> None:
        """`on_stage` is called when `staged` has a new result. `is_acknowledged` returns whether
        this member's clients have the latest one."""
        self._on_stage = on_stage
        self._is_acknowledged = is_acknowledged
        self._newest: Policies | None = None
        self._active: tuple[Policies, ...] = ()
        """The two versions that proxies may have during a rollout. Callers are sent the first."""
        self._task: asyncio.Task[None] | None = None

    async def staged(self, stored: Policies) -> Policies:
        """Returns the policies for the current stage, which are `stored` unless a rollout is in
        progress."""
        before, self._newest = self._newest, stored
        if before and not self._active and _needs_stages(before, stored):
            self._active = before, stored
            self._task = asyncio.create_task(self._run(), name="mutual TLS rollout")
        if not self._active:
            return stored
        others = [it for it in stored.resources if not isinstance(it.spec, PeerAuthentication)]
        resources = (*others, *self._active[0].peer_authentications)
        scope = Scope(domain=stored.domain)
        return await asyncio.to_thread(Policies, resources, scope, (*self._active, stored))

    async def _run(self) -> None:
        while self._active:
            old, new = self._active
            await self._wait()
            self._active = new, old
            self._on_stage()
            await self._wait()
            # A change that has arrived in the meantime gets its own rollout.
            assert self._newest is not None
            self._active = (new, self._newest) if _needs_stages(new, self._newest) else ()
            self._on_stage()

    async def _wait(self) -> None:
        for _ in range(round(STAGE_ACK_S / STAGE_POLL_S)):
            await asyncio.sleep(STAGE_POLL_S)
            if self._is_acknowledged():
                break
        await asyncio.sleep(STAGE_S)


def _needs_stages(before: Policies, after: Policies) -> bool:
    disables = before.disables_mutual_tls or after.disables_mutual_tls
    return disables and before.peer_authentications != after.peer_authentications
