"""Turns instance heartbeats into batched lease renewals and returns the TTLs.

Heartbeats are not written to the log. Results go to a callback, so no task is needed unless the
request names an instance that this member does not know, or whose lease is gone. That instance may
have just been registered through another member, so this member catches up first.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import TYPE_CHECKING

from kvstore.base.tasks import TaskSet
from kvstore.errors import EtcdError
from kvstore.model.instances import MIRRORED, encode_stored
from kvstore.model.names import InstanceName, ValidationError, instance_key
from kvstore.registry.catalog import Catalog
from kvstore.registry.errors import not_written
from kvstore.registry.limits import HEARTBEAT_CHUNK
from kvstore.store.member.callbacks import Done, awaited
from kvstore.store.member.leases.calls import Renewal
from kvstore.store.member.users import MEMBER, Principal
from kvstore.store.statemachine import BatchAction, BatchItem

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


HeartbeatCallback = Done[list[int]]
"""Callback that receives the TTLs, with 0 for unregistered instances, or an error."""


class Heartbeats:
    """Processes heartbeats for the front ends."""

    def __init__(self, member: Member, catalog: Catalog) -> None:
        self._member = member
        self._catalog = catalog
        self._catching_up = TaskSet()

    def process(
        self,
        leases: Sequence[int],
        names: Sequence[InstanceName],
        done: HeartbeatCallback,
        permitted: bool = False,
    ) -> None:
        """Processes heartbeats. `done` receives a TTL for each lease, followed by one for each
        name.

        `permitted` is as in `LeaseCalls.keep_alive`.
        """
        catalog = self._catalog
        all_known = all(catalog.on_lease(lease) is not None for lease in leases) and all(
            catalog.entry(name) is not None for name in names
        )
        if not all_known:
            self._catch_up_and_beat(leases, names, done, permitted)
            return

        def on_renewed(ttls: list[int] | None, error: EtcdError | None) -> None:
            if ttls is not None and 0 in ttls[len(leases) :]:
                self._catch_up_and_beat(leases, names, done, permitted)
            else:
                self._claim(names if error is None else ())
                done(ttls, error)

        self._renew([*leases, *map(self._lease_of, names)], on_renewed, permitted)

    def _catch_up_and_beat(
        self,
        leases: Sequence[int],
        names: Sequence[InstanceName],
        done: HeartbeatCallback,
        permitted: bool,
    ) -> None:
        catalog = self._catalog

        async def catch_up() -> None:
            # A lease that the catalog does not know was not part of the permission check.
            checked = [each for each in leases if not permitted or catalog.on_lease(each)]
            try:
                with self.pending(checked, names, MEMBER if permitted else None):
                    await catalog.catch_up()
            except EtcdError as error:
                done(None, not_written(error))
            else:
                self._renew([*leases, *map(self._lease_of, names)], done, permitted)

        self._catching_up.spawn(catch_up())

    def pending(
        self,
        leases: Sequence[int],
        names: Sequence[InstanceName],
        principal: Principal | None,
        revives: bool = True,
    ) -> AbstractContextManager[None]:
        """Keeps these instances alive while their heartbeat waits for this member to catch up."""
        leases = [*leases, *[self._lease_of(name) for name in names]]
        return self._member.renewals.keeping_alive(leases, principal, revives)

    async def renew(self, name: InstanceName, permitted: bool, revives: bool) -> bool:
        """Renews an instance's lease, and returns False if it has none.

        Unless `revives`, an instance that has missed its heartbeat stays DOWN until it is written.
        """
        lease = self._lease_of(name)
        if revives and self._catalog.on_lease(lease) and self._member.leases.try_renew(lease):
            self._claim((name,))
            return True
        if not revives:
            renewals = self._member.renewals
            try:
                if await renewals.extend(lease, permitted):
                    self._claim((name,))
                    return True
                await self._catalog.catch_up()
                return await renewals.extend(self._lease_of(name), permitted)
            except EtcdError as error:
                raise not_written(error) from None
        ttls: list[int] = await awaited(lambda done: self.process((), (name,), done, permitted))
        return ttls[0] > 0

    def _claim(self, names: Sequence[InstanceName]) -> None:
        """Takes instances that have sent a heartbeat here away from the mirror that copied them,
        because its source will soon report them as failed. The mirror itself renews by lease ID.

        If the write fails, the next heartbeat tries again.
        """
        for name in names:
            entry = self._catalog.entry(name)
            if entry is not None and entry.owned and MIRRORED in entry.valid_instance.extra:
                extra = {k: v for k, v in entry.valid_instance.extra.items() if k != MIRRORED}
                with suppress(ValidationError):
                    value = encode_stored(entry.valid_instance._replace(extra=extra))
                    put, reason = BatchAction.PUT_KEEP, "updated: heartbeats moved to this cluster"
                    item = BatchItem(instance_key(name), entry.revision, put, value, reason=reason)
                    self._member.kv.write_batch([item], lambda _response, _error: None)

    def _lease_of(self, name: InstanceName) -> int:
        """Returns the lease that the registry granted to an instance, or 0."""
        entry = self._catalog.entry(name)
        return entry.lease if entry is not None and entry.owned else 0

    def _renew(self, leases: list[int], done: HeartbeatCallback, permitted: bool) -> None:
        """Renews leases in sequential chunks, skipping those that do not belong to instances."""
        ours = [lease for lease in leases if self._catalog.on_lease(lease) is not None]
        self._renew_rest(leases, ours, [], done, permitted)

    def _renew_rest(
        self,
        leases: list[int],
        ours: list[int],
        renewed: list[int],
        done: HeartbeatCallback,
        permitted: bool,
    ) -> None:
        """Renews the next chunk of `ours`. `renewed` has the TTLs of the earlier chunks.

        This is a method because a recursive closure would be a reference cycle.
        """

        def on_renewed(ttls: list[int] | None, error: EtcdError | None) -> None:
            if error is not None:
                done(None, not_written(error))
            elif ttls is not None:
                renewed.extend(ttls)
                self._renew_rest(leases, ours, renewed, done, permitted)

        chunk = ours[len(renewed) : len(renewed) + HEARTBEAT_CHUNK]
        if not chunk:
            done(self._ttls(leases, dict(zip(ours, renewed, strict=True))), None)
        elif len(ours) == 1:
            # Use the single keep-alive path, which a follower batches per event loop iteration.
            self._member.leases.keep_alive(
                chunk[0], partial(_as_list, on_renewed), permitted=permitted
            )
        else:
            self._member.leases.renew(Renewal(chunk, permitted), on_renewed)

    def _ttls(self, leases: list[int], renewed: dict[int, int]) -> list[int]:
        """Returns the heartbeat TTLs, which are shorter than the lease TTLs."""
        ttls = []
        for lease in leases:
            entry = self._catalog.on_lease(lease) if renewed.get(lease) else None
            ttls.append(0 if entry is None else entry.valid_instance.ttl_s)
        return ttls

    def close(self) -> None:
        """Cancels the heartbeats that are waiting for the catalog."""
        for task in list(self._catching_up):
            task.cancel()


def _as_list(done: HeartbeatCallback, ttl: int | None, error: EtcdError | None) -> None:
    """Reports the result of a single keep-alive as a list of TTLs."""
    done(None if error is not None else [ttl or 0], error)
