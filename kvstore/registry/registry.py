"""Assembles a member's service registry and connects it to the member's hooks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.model.checks.target_policy import Network
from kvstore.registry.catalog import Catalog
from kvstore.registry.health.checker import HealthChecker
from kvstore.registry.health.expiry import ExpiryManager
from kvstore.registry.history import History
from kvstore.registry.service import RegistryService

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


class Registry:
    """The member's `Overlay`. Created after the member starts and before the front ends open."""

    def __init__(
        self,
        member: Member,
        check_networks: Sequence[Network] | None = None,
        check_methods: Sequence[str] = ("GET", "HEAD"),
    ) -> None:
        """`check_networks` are the networks that agentless checks may reach; with None, this member
        runs no checks. `check_methods` are the HTTP methods that they may use."""
        self.member = member
        self.catalog = Catalog(member)
        self.history = History(member)
        self._expiry = ExpiryManager(member, self.catalog)
        self.service = RegistryService(member, self.catalog, self.history)
        # Hooks that the member calls (see `kvstore.store.member.observers.Overlay`).
        self.members_changed = self.catalog.members_changed
        self.leadership_changed = self._expiry.leadership_changed
        self.renewed = self._expiry.renewed
        self.holds_lease = self._expiry.holds_lease
        self.health_checker: HealthChecker | None = None
        if check_networks is not None:
            self.health_checker = HealthChecker(
                member, self.catalog, self.service, check_networks, check_methods
            )

    def start(self) -> None:
        """Attaches to the member, loads the catalog and starts the background tasks."""
        self.member.attach_overlay(self)
        self.catalog.load()
        if self.health_checker is not None:
            self.health_checker.start()

    async def stop(self) -> None:
        """Stops the background tasks before the member stops. The catalog still serves reads."""
        if self.health_checker is not None:
            await self.health_checker.stop()
        self.service.close()
        await self._expiry.stop()
