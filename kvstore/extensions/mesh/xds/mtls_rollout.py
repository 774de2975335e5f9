"""Applies a change from or to the mutual TLS mode DISABLE in stages, so that no request fails.

Callers and servers receive a change at different times, possibly from different members. Between
PERMISSIVE and STRICT that is harmless, because callers use mutual TLS in both. Otherwise they
switch transports, and a server must accept both until all have switched:

1. Servers accept both transports. Callers keep the old one.
2. Callers switch.
3. Servers apply the new mode.

Members do not coordinate. They stay in step because a stage starts a fixed time after its change,
regardless of earlier changes and of any client's responses. Other resources are never held back.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.access import PeerAuthentication

STAGE_S: Final = 2.0
"""Duration of a stage of a mutual TLS rollout, which is how far a member or proxy may lag."""


class MtlsRollout:
    """Derives the policies to serve from the stored ones."""

    def __init__(self, on_stage: Callable[[], None]) -> None:
        """`on_stage` is called when `staged` has a new result."""
        self._on_stage = on_stage
        self._newest: Policies | None = None
        self._sent: deque[Policies] = deque()
        """The versions that were replaced less than one stage ago. Callers are sent the first."""
        self._accepted: deque[Policies] = deque()
        """The versions that were replaced less than two stages ago, which callers may still use."""

    async def staged(self, stored: Policies) -> Policies:
        """Returns the policies for the current stage, which are `stored` unless a rollout is in
        progress."""
        before, self._newest = self._newest, stored
        if before and _needs_stages(before, stored):
            for stages, versions in enumerate((self._sent, self._accepted), 1):
                versions.append(before)
                asyncio.get_running_loop().call_later(stages * STAGE_S, self._expire, versions)
        if not self._accepted:
            return stored
        others = [it for it in stored.resources if not isinstance(it.spec, PeerAuthentication)]
        resources = (*others, *(self._sent[0] if self._sent else stored).peer_authentications)
        scope = Scope(domain=stored.domain)
        return await asyncio.to_thread(Policies, resources, scope, (*self._accepted, stored))

    def _expire(self, versions: deque[Policies]) -> None:
        versions.popleft()
        self._on_stage()


def _needs_stages(before: Policies, after: Policies) -> bool:
    disables = before.disables_mutual_tls or after.disables_mutual_tls
    return disables and before.peer_authentications != after.peer_authentications
