"""The registry API that front ends call: registration, heartbeats, status changes and lookups.

The gRPC, Consul and Eureka front ends convert their requests to calls of `RegistryService`, so all
of them have the same behavior. An instance is a JSON value under a key of the store. Unless it is
persistent, it has a lease of its own, which its heartbeats renew. An instance that has missed its
heartbeat is *silent*, and is marked DOWN (see `health.expiry`).

Invariants:

1. An invalid request raises `ValidationError` before anything is stored.
2. Reads are served from this member's catalog, even without a leader. Writes go through the log.
3. Every request is idempotent and safe to retry.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.errors import Code, EtcdError, lacks_space
from kvstore.model.checks.addresses import BadAddressError, default_instance_id, split_address
from kvstore.model.instances import (
    Instance,
    Status,
    check,
    check_length,
    encode,
    ports_in_order,
    replaced,
)
from kvstore.model.limits import DEFAULT_TTL_S, REASON_CHARS_MAX
from kvstore.model.names import (
    DEFAULT_NAMESPACE,
    InstanceName,
    ServiceName,
    ValidationError,
    check_instance_id,
    check_label,
    check_service,
    instance_key,
    namespace_key,
    self_preservation_key,
    settings_key,
)
from kvstore.model.registration import after_register
from kvstore.registry import limits
from kvstore.registry.authorization import PRINCIPAL, permit_key
from kvstore.registry.catalog import Catalog, CatalogEntry, SelfPreservationRecord
from kvstore.registry.changes import InstanceUpdate, Writer
from kvstore.registry.errors import (
    NO_CHECKERS,
    no_namespace,
    outdated_copy,
)
from kvstore.registry.explanations import ExplainContext, Explanation, explain
from kvstore.registry.health.expiry import CONFIRMED
from kvstore.registry.health.heartbeats import HeartbeatCallback, Heartbeats
from kvstore.registry.health.secrets import decrypt_checks, encrypt_checks
from kvstore.registry.health.self_preservation import SelfPreservationSettings
from kvstore.registry.history import History
from kvstore.registry.lifecycle import (
    after_late_report,
    after_override,
    after_report,
    after_result,
    deregistered,
)
from kvstore.registry.lookups import LookupResult, Summary, read_service, summarize
from kvstore.registry.ownership import Owner, is_foreign, superseded, token_of, with_token
from kvstore.registry.selection import HEALTHY, Selection
from kvstore.registry.usage.reports import UsageReports
from kvstore.registry.visibility import ServiceFilter
from kvstore.registry.watch.subscribers import AckResult, AckTracker
from kvstore.registry.watch.watching import WatchManager
from kvstore.registry.write_path import ConflictError
from kvstore.store.member.callbacks import awaited
from kvstore.store.statemachine import ABSENT, ANY_REVISION, BatchAction, BatchItem, Principal

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


class RegistryService:
    """One member's registry API.

    `watching` serves the watches of services. `subscribers` tracks which changes the watching
    clients have acknowledged, so that a deregistration or a drain can wait for them.
    """

    def __init__(self, member: Member, catalog: Catalog, history: History) -> None:
        self.member = member
        self.catalog = catalog
        self.history = history
        self.watching = WatchManager(member, catalog, history)
        self.subscribers = AckTracker(member, catalog, self.watching)
        self.usage = UsageReports(member, catalog)
        self._writer = Writer(member, catalog)
        self.batcher = self._writer.batcher
        self.writes = self._writer.path
        self._heartbeats = Heartbeats(member, catalog)

    def close(self) -> None:
        """Closes all watch streams and cancels pending heartbeats."""
        self._heartbeats.close()
        self.watching.close()

    @property
    def has_leader(self) -> bool:
        """Whether there is a leader. If not, reads may be stale, writes fail and expiry stops."""
        return bool(self.member.leader_id)

    async def catch_up(self) -> None:
        """Waits until the catalog has every committed change, in preparation for a write.

        If there is no quorum, it raises the error that the write would have raised.
        """
        await self._writer.catch_up()

    # ---- instances -------------------------------------------------------------------------

    async def register(
        self,
        requested: Instance,
        *,
        persistent: bool = False,
        portless: bool = False,
        owner: Owner | None = None,
        caught_up: bool = False,
        only_at: int | None = None,
    ) -> RegisterResult:
        """Registers or updates an instance. The default ID is derived from its address and port.

        A `ttl_s` of 0 selects the default TTL. The options are:

        - `persistent`: the instance needs no heartbeats, and stays until it is deregistered.
        - `portless`: a port may be 0, which means that the instance has none.
        - `owner`: the process that registers. If it has been registered before, and another live
          process has taken over the ID since, the request fails.
        - `caught_up`: the caller has just made a linearizable read, so no second one is needed.
        - `only_at`: the revision that the stored instance must have, or 0 if it must not exist. If
          it differs, this raises `ConflictError`. This is for a caller that derives `requested`
          from the stored instance. That caller must itself run inside `writes.run`, and keep the
          instance alive.

        Raises `ValidationError`, or NOT_FOUND for an unknown namespace.
        """
        check_service(requested.namespace, requested.service)
        if not portless:
            for port, number in requested.ports.items():
                if not number:
                    raise ValidationError(f"invalid port {port}=0: must be between 1 and 65535")
        if persistent and requested.checks:
            raise ValidationError(
                "an instance with cluster-run checks cannot be persistent; remove `lasting` or "
                "the checks"
            )
        lease = 0 if persistent else self.member.leases.new_id()
        address, ports = address_and_ports(requested)
        requested = replaced(
            requested,
            id=requested.id or default_instance_id(requested.service, address, ports),
            address=address,
            ports=ports,
            ttl_s=0 if persistent else requested.ttl_s or DEFAULT_TTL_S,
            grace_s=0 if persistent else requested.grace_s,
            lease=lease,
        )
        check_instance_id(requested.id)
        check(requested)
        name = requested.name
        key = instance_key(name)
        permit_key(self.member, key)
        if owner is not None:
            requested = with_token(requested, owner.token)
        attempt = partial(self._try_to_register, name, requested, owner, caught_up, only_at)
        if only_at is not None:
            return await attempt()
        if self.catalog.entry(name) is None:
            return await self.writes.run((key,), attempt)
        # The client sends no heartbeat while it waits for the response, so keep the existing
        # instance alive until then.
        with self.keeping_alive((), (name,), PRINCIPAL.get(), requested.reported is Status.UP):
            return await self.writes.run((key,), attempt)

    async def register_copy(
        self,
        requested: Instance,
        revision: int,
        *,
        persistent: bool = False,
        portless: bool = False,
        owner: Owner | None = None,
    ) -> RegisterResult:
        """Like `register`, for an instance that the client has read at `revision` and may have
        edited.

        Raises FAILED_PRECONDITION if the stored instance has been changed or removed since.
        """
        name = requested.name
        check_service(name.namespace, name.service)
        if not name.id:
            raise ValidationError("an instance with a revision needs its ID; omit the revision")
        check_instance_id(name.id)

        async def attempt() -> RegisterResult:
            current = self.catalog.revision_of(name)
            if current != revision:
                raise outdated_copy(name, revision, current)
            return await self.register(
                requested,
                persistent=persistent,
                portless=portless,
                owner=owner,
                caught_up=True,
                only_at=revision,
            )

        # A request that may still be rejected must not make the instance routable again.
        with self.keeping_alive((), (name,), PRINCIPAL.get(), revives=False):
            await self.catch_up()
            permit_key(self.member, instance_key(name))
            return await self.writes.run((instance_key(name),), attempt)

    async def _require_checkers(self) -> None:
        """Raises if no member runs checks, in which case an instance with checks would expire."""
        if not self.catalog.checkers:
            await self._writer.catch_up()
        if not self.catalog.checkers:
            raise NO_CHECKERS

    async def _try_to_register(
        self,
        name: InstanceName,
        requested: Instance,
        owner: Owner | None,
        caught_up: bool,
        only_at: int | None,
    ) -> RegisterResult:
        """Makes one attempt to register. Raises `ConflictError` if another write comes first."""
        await self._require_declared_namespace(requested.namespace)
        if requested.checks:
            await self._require_checkers()
            key = await self.member.users.check_key()
            requested = encrypt_checks(decrypt_checks(requested, key), key)
        await self.catalog.wait_in_sync()
        if requested.lease and requested.lease in self.member.machine.leases:
            # A client has granted a lease with the chosen ID in the meantime.
            requested = requested._replace(lease=self.member.leases.new_id())
        if owner is not None and owner.lease:
            successor = await self._successor(name, owner)
            if successor is not None and not (
                successor.valid_instance.silent or successor.valid_instance.stale
            ):
                raise superseded(successor.valid_instance)
        entry = self.catalog.entry(name)
        if only_at is not None and only_at != (entry.revision if entry is not None else 0):
            raise ConflictError
        before = entry.instance if entry is not None else None
        try:
            return await self._write_registration(name, requested, entry, caught_up)
        except EtcdError as error:
            if not lacks_space(error) or before is None or token_of(before) == token_of(requested):
                raise
        # The store is full, so the new owner's token cannot be written. A restarted process can
        # still continue an otherwise unchanged registration under the old token.
        adopted = with_token(requested, token_of(before))
        return await self._write_registration(name, adopted, entry, caught_up)

    async def _successor(self, name: InstanceName, owner: Owner | None) -> CatalogEntry | None:
        """Returns the registration under this name if another process has replaced `owner`.

        Returns None if the registration belongs to `owner`, or if there is none.
        """
        if owner is None or not is_foreign(self.catalog.entry(name), owner):
            return None
        # The owner may have registered through another member a moment ago.
        await self._writer.catch_up()
        entry = self.catalog.entry(name)
        return entry if is_foreign(entry, owner) else None

    async def _write_registration(
        self, name: InstanceName, requested: Instance, entry: CatalogEntry | None, caught_up: bool
    ) -> RegisterResult:
        """Writes the registration in place of `entry`, unless that would change nothing.

        Raises `ConflictError` if `entry` is no longer the stored instance.
        """
        before = entry.instance if entry is not None else None
        action = BatchAction.PUT_NEW_LEASE if requested.lease else BatchAction.PUT_KEEP
        if (
            requested.lease
            and entry is not None
            and before is not None
            and await self._can_reuse_lease(entry, requested)
        ):
            # Reuse the lease, so that its holder's heartbeats continue to work.
            action = BatchAction.PUT_KEEP
            requested = with_token(replaced(requested, lease=entry.lease), token_of(before))
        after = after_register(requested, before, self.member.wall_ms())
        if entry is not None and after is before:
            # There is nothing to write, provided that `entry` is current. A caller that has caught
            # up knows that, except that the instance may have been marked DOWN since. The renewal
            # of a registration as UP undoes that, but any other registration must check again.
            is_final = caught_up and (requested.reported is Status.UP or not requested.lease)
            if is_final or await self._writer.is_current(entry):
                return RegisterResult(entry, created=False)
            raise ConflictError
        value = encode(after)
        item = BatchItem(
            instance_key(name),
            ABSENT if entry is None else entry.revision,
            action,
            value,
            0 if action == BatchAction.PUT_KEEP else after.lease,
            after.ttl_s + after.grace_s,
            after.reason.line,
        )
        self.catalog.expect(name, value, after)
        try:
            if entry is not None and entry.lease and not after.lease:
                revision = await self._writer.submit_detached(entry, value)
            else:
                revision = await self._writer.submit_one(item)
        finally:
            self.catalog.cancel_expected(name)
        if not revision:
            raise ConflictError
        if entry is None:
            await self._undo_if_namespace_deleted(name, revision)
        created = revision if entry is None else entry.created
        stored = self.catalog.entry(name)
        if stored is None or stored.revision != revision:
            # The instance has already been changed again.
            stored = CatalogEntry(name, value, revision, after.lease, created)
            stored.set_instance(after)
        return RegisterResult(stored, entry is None)

    async def _undo_if_namespace_deleted(self, name: InstanceName, revision: int) -> None:
        """Removes a new instance and raises NOT_FOUND if its namespace was deleted just before.

        A registration is conditional only on its own key. A later deletion fails by itself, because
        the namespace is not empty.
        """
        await self.catalog.wait_in_sync()
        if not self.catalog.has_namespace(name.namespace):
            reason = deregistered("its namespace was deleted").line
            await self._writer.submit_one(
                BatchItem(instance_key(name), revision, BatchAction.DELETE, reason=reason)
            )
            raise no_namespace(name.namespace)

    async def _can_reuse_lease(self, entry: CatalogEntry, requested: Instance) -> bool:
        """Returns whether the instance can reuse its lease, and renews the lease if so.

        A different address or owner means a different process, which the lease's holder must not
        keep alive.
        """
        before = entry.valid_instance
        same_ttl = before.ttl_s + before.grace_s == requested.ttl_s + requested.grace_s
        same_address = before.address == requested.address and before.ports == requested.ports
        same = same_ttl and same_address and token_of(requested) in ("", token_of(before))
        revives = requested.reported is Status.UP
        return entry.owned and same and await self._renew(entry.name, revives)

    async def _renew(self, name: InstanceName, revives: bool) -> bool:
        """Renews an instance's lease, and returns whether it succeeded."""
        permitted = self.member.users.state.enabled
        if permitted:
            # No write may follow, so this can be the only permission check.
            await self._writer.catch_up()
            permit_key(self.member, instance_key(name))
        return await self._heartbeats.renew(name, permitted, revives)

    def keeping_alive(
        self,
        leases: Sequence[int],
        names: Sequence[InstanceName],
        principal: Principal | None,
        revives: bool = True,
    ) -> AbstractContextManager[None]:
        """Returns a context manager that keeps instances alive while a request is being processed.

        A request that counts as a heartbeat may have to wait for this member to catch up, and its
        instances must not expire meanwhile. `revives` is as in `update`.
        """
        return self._heartbeats.pending(leases, names, principal, revives)

    async def heartbeat_async(
        self,
        leases: Sequence[int],
        names: Sequence[InstanceName] = (),
        permitted: bool = False,
    ) -> list[int]:
        """Like `heartbeat`, but returns the TTLs or raises the error."""
        return await awaited(lambda done: self.heartbeat(leases, names, done, permitted))

    def heartbeat(
        self,
        leases: Sequence[int],
        names: Sequence[InstanceName],
        done: HeartbeatCallback,
        permitted: bool = False,
    ) -> None:
        """Processes heartbeats. `done` receives a TTL for each lease, then one for each name.

        A TTL of 0 means that the instance has no lease from the registry and must register again.
        `permitted` is as in `LeaseCalls.keep_alive`.
        """
        self._heartbeats.process(leases, names, done, permitted)

    async def deregister(
        self,
        name: InstanceName,
        text: str = "",
        *,
        wait_s: float = 0.0,
        only_at: int = 0,
        owner: Owner | None = None,
    ) -> DeregisterResult:
        """Removes an instance, even if its stored value is invalid.

        It then waits up to `wait_s` for the watching clients to acknowledge the removal. With
        `only_at`, it does nothing if the instance has changed since that revision. With `owner`, it
        does nothing if the instance belongs to another process.
        """
        reason = deregistered(_reason(text)).line
        key = instance_key(name)
        permit_key(self.member, key)

        async def attempt() -> tuple[CatalogEntry | None, int]:
            """Returns the removed entry, if any, and the revision that removed or replaced it."""
            entry = await self._writer.find(name)
            if entry is None or only_at not in (0, entry.revision):
                return None, 0
            if is_foreign(entry, owner):
                # Another process has taken over the ID. Clients use the old address until they have
                # seen that registration, so its revision is the one to wait for.
                if (successor := await self._successor(name, owner)) is not None:
                    return None, successor.revision
            elif revision := await self._writer.submit_one(
                BatchItem(key, entry.revision, BatchAction.DELETE, reason=reason)
            ):
                return entry, revision
            raise ConflictError

        last, gone_at = await self.writes.run((key,), attempt)
        if not gone_at:
            return DeregisterResult(None, None)
        acknowledged = await self._acknowledged((name,), gone_at, wait_s)
        return DeregisterResult(last, acknowledged, superseded=last is None)

    async def _acknowledged(
        self, names: Sequence[InstanceName], revision: int, wait_s: float
    ) -> AckResult | None:
        if not wait_s or not names:
            return None
        return await self.subscribers.wait(names, revision, min(wait_s, limits.ACK_WAIT_MAX_S))

    async def report(
        self, name: InstanceName, status: Status, text: str = "", *, owner: Owner | None = None
    ) -> CatalogEntry:
        """Sets the status that the instance reports. This also counts as a heartbeat."""
        text = _reason(text)
        revives = status is Status.UP

        def change(instance: Instance, now_ms: int) -> Instance:
            if instance.silent and not revives:
                return after_late_report(instance, status, text, now_ms)
            return after_report(instance, status, text, now_ms)

        return await self.update(name, change, is_heartbeat=True, owner=owner, revives=revives)

    async def update(
        self,
        name: InstanceName,
        change: InstanceUpdate,
        *,
        is_heartbeat: bool = False,
        owner: Owner | None = None,
        caught_up: bool = False,
        revives: bool = True,
    ) -> CatalogEntry:
        """Replaces a stored instance with the result of `change`.

        With `is_heartbeat`, the request also counts as a heartbeat. `caught_up` is as in
        `register`. With `owner`, raises FAILED_PRECONDITION if the instance belongs to another
        process.

        A heartbeat normally *revives* a silent instance, which restores its previous status. A
        caller that sets a status other than UP passes `revives=False` and clears `silent` in
        `change`. Otherwise the instance could briefly be UP again and receive traffic.
        """
        successor = await self._successor(name, owner)
        if successor is not None:
            raise superseded(successor.valid_instance)

        def change_own(instance: Instance, now_ms: int) -> Instance:
            # A successor may register while the write is in flight.
            if owner is not None and not owner.owns(instance):
                raise superseded(instance)
            return change(instance, now_ms)

        # The client sends no further heartbeat while it waits for this response.
        with self.keeping_alive((), (name,) if is_heartbeat else (), PRINCIPAL.get(), revives):
            if is_heartbeat and (await self._writer.instance(name)).owned:
                await self._renew(name, revives)
                # The leader may have marked the instance as silent since the caller caught up. That
                # matters only if the renewal did not revive it.
                caught_up &= revives
            return await self._writer.change_one(name, change_own, caught_up=caught_up)

    async def override(
        self, name: InstanceName, status: Status | None, text: str = "", expected: str | None = None
    ) -> CatalogEntry:
        """Sets an operator's status override, or clears it if `status` is None.

        If `expected` is given, the request fails unless that is the current override. An empty
        string means that there must be none.
        """
        text = _reason(text)

        def change(instance: Instance, now_ms: int) -> Instance:
            if instance.override is not status and expected not in (None, instance.override or ""):
                raise EtcdError(
                    Code.FAILED_PRECONDITION,
                    f"cannot set the status of {name}: its override has been changed to "
                    f"{instance.override or 'none'}",
                )
            return after_override(instance, status, text, now_ms)

        return await self._writer.change_one(name, change)

    async def check_result(
        self,
        name: InstanceName,
        status: Status,
        output: Mapping[str, Any],
        text: str = "",
        *,
        owner: Owner | None = None,
    ) -> CatalogEntry:
        """Stores the result of a health check. The worst of an instance's results sets its status.

        `output` has the fields "name", "output" and "checked_at".
        """
        text = _reason(text)
        return await self.update(
            name,
            lambda instance, now_ms: after_result(instance, status, output, text, now_ms),
            owner=owner,
        )

    async def drain(
        self,
        service: ServiceName,
        id_: str = "",
        text: str = "",
        *,
        undo: bool = False,
        wait_s: float = 0.0,
    ) -> DrainResult:
        """Stops new traffic to an instance or, without an ID, to all instances of a service."""
        text = _reason(text)

        def change(instance: Instance, now_ms: int) -> Instance:
            if not undo:
                return after_override(instance, Status.DRAINING, text, now_ms)
            if instance.override is not Status.DRAINING:
                return instance
            return after_override(instance, None, text, now_ms)

        if id_:
            entries = [await self._writer.change_one(InstanceName(*service, id_), change)]
        else:
            await self._writer.catch_up()
            found = self.catalog.service(service)
            if found is None:
                raise EtcdError(Code.NOT_FOUND, f"registry: no instance of {service} is registered")
            names = sorted(entry.name for entry in found.entries.values())
            changed = await self._writer.change(names, change)
            entries = [changed[name] for name in names if name in changed]
        newest = max((entry.revision for entry in entries), default=0)
        names = [entry.name for entry in entries]
        return DrainResult(entries, await self._acknowledged(names, newest, wait_s))

    # ---- reads ---------------------------------------------------------------------------

    async def instances(
        self,
        service: ServiceName,
        selection: Selection = HEALTHY,
        *,
        linearizable: bool = False,
    ) -> LookupResult:
        """Returns a service's selected instances. An unknown service has none."""
        await self.prepare_read(service, linearizable=linearizable)
        return await read_service(self.catalog, service, selection)

    async def prepare_read(self, service: ServiceName, *, linearizable: bool) -> None:
        """Validates a service's name, and waits until the catalog can serve the read."""
        check_service(*service)
        if linearizable:
            await self._writer.catch_up()
        await self.require_known_namespace(service.namespace)

    async def services(
        self, namespace: str = "", prefix: str = "", visible: ServiceFilter | None = None
    ) -> list[Summary]:
        """Returns the `visible` services in a namespace, sorted by name.

        An empty `namespace` selects all namespaces.
        """
        if namespace:
            await self.require_known_namespace(namespace)
        return await summarize(self.catalog, namespace, prefix, visible)

    def invalid_keys(self, namespace: str = "") -> dict[bytes, str]:
        """Returns the invalid keys and their errors, in one namespace or in all."""
        if not namespace:
            return dict(self.catalog.invalid_keys)
        within = namespace.encode()  # /kvstore/<kind>/<namespace>/…
        invalid_keys = self.catalog.invalid_keys.items()
        return {key: reason for key, reason in invalid_keys if key.split(b"/", 4)[3:4] == [within]}

    async def explain(self, name: InstanceName, selection: Selection = HEALTHY) -> Explanation:
        """Explains why an instance does or does not receive traffic."""
        await self.require_known_namespace(name.namespace)
        entry = self.catalog.entry(name)
        recent = await self.history.since(name, limit=limits.EXPLAIN_EVENTS, newest_first=True)
        record = self.catalog.self_preservation.get(name.of)
        left_s = await self._lease_left_s(entry) if entry is not None else None
        standby = (
            await read_service(self.catalog, name.of, replace(selection, include_standby=True))
        ).standby
        context = ExplainContext(
            self.has_leader, left_s, record.fields if record is not None else None, standby
        )
        return explain(name, entry, recent, context, selection)

    async def _lease_left_s(self, entry: CatalogEntry) -> int | None:
        """Returns the lease's remaining seconds, or None if the leader does not respond in time."""
        if not (entry.owned and self.has_leader):
            return None
        try:
            async with asyncio.timeout(limits.EXPLAIN_LEASE_S):
                return (await self.member.leases.times(entry.lease, False)).ttl
        except EtcdError, TimeoutError:
            return None

    # ---- self-preservation, settings and namespaces --------------------------------------

    async def end_self_preservation(self, service: ServiceName, *, confirm: bool) -> int:
        """Ends a service's self-preservation (see `health.self_preservation`).

        With `confirm`, the held instances are declared gone. Otherwise they get their grace period
        again. Returns the number of held instances, or 0 if self-preservation was not active.
        """
        check_service(*service)

        async def attempt() -> int:
            await self._writer.catch_up()
            record = self.catalog.self_preservation.get(service)
            if record is None:
                return 0
            if not await self._writer.submit_one(end_write(service, record, confirm=confirm)):
                raise ConflictError
            held = record.fields.get("silent", 0)
            return held if type(held) is int else 0

        return await self.writes.run((self_preservation_key(service),), attempt)

    async def set_settings(
        self, service: ServiceName, values: Mapping[str, Any]
    ) -> SelfPreservationSettings:
        """Replaces a service's settings. Empty settings restore the defaults."""
        check_service(*service)
        settings = SelfPreservationSettings.of_json({"guard": values})
        await self._require_declared_namespace(service.namespace)
        await self._writer.submit((settings_write(service, values),))
        return settings

    async def create_namespace(self, namespace: str) -> bool:
        """Creates a namespace. Returns False if it already exists."""
        check_label(namespace, "namespace")
        if namespace == DEFAULT_NAMESPACE:
            return False
        item = BatchItem(namespace_key(namespace), ABSENT, BatchAction.PUT_KEEP, b"{}")
        return bool(await self._writer.submit_one(item))

    async def delete_namespace(self, namespace: str) -> bool:
        """Deletes an empty namespace. Returns False if it does not exist."""
        check_label(namespace, "namespace")
        if namespace == DEFAULT_NAMESPACE:
            raise ValidationError(f"namespace {namespace!r} cannot be deleted")
        attempt = partial(self._try_to_delete_namespace, namespace)
        return await self.writes.run((namespace_key(namespace),), attempt, concurrent=True)

    async def _try_to_delete_namespace(self, namespace: str) -> bool:
        """Makes one attempt. Raises `ConflictError` if an instance is registered first."""
        await self._writer.catch_up()
        inside = self.catalog.service_names(namespace)
        if inside:
            raise EtcdError(
                Code.FAILED_PRECONDITION,
                f"registry: namespace {namespace!r} is not empty: it has instances of "
                f"{', '.join(str(name) for name in inside[:5])}{' …' if inside[5:] else ''}",
            )
        if not self.catalog.has_namespace(namespace):
            return False
        if not await self._writer.delete_namespace(namespace, self.catalog.revision):
            raise ConflictError
        return True

    async def require_known_namespace(self, namespace: str) -> None:
        """Raises NOT_FOUND for a namespace that is neither declared nor in use."""
        await self.catalog.wait_ready()
        if self.catalog.knows_namespace(namespace):
            return
        check_label(namespace, "namespace")
        if self.has_leader:
            await self._writer.catch_up()
        if not self.catalog.knows_namespace(namespace):
            raise no_namespace(namespace)

    async def _require_declared_namespace(self, namespace: str) -> None:
        """Raises NOT_FOUND for a namespace that is not declared."""
        if self.catalog.has_namespace(namespace):
            return
        await self._writer.catch_up()
        if not self.catalog.has_namespace(namespace):
            raise no_namespace(namespace)


def address_and_ports(requested: Instance) -> tuple[str, dict[str, int]]:
    """Returns the instance's address and ports, moving a port in the address to the ports."""
    try:
        address, ports = split_address(requested.address, requested.ports)
    except BadAddressError as error:
        raise ValidationError(str(error)) from None
    return address, ports_in_order(ports)


def _reason(text: str) -> str:
    check_length("reason", text, REASON_CHARS_MAX)
    return text


# ---- results ------------------------------------------------------------------------------------
# The results of the registry's write requests.


class RegisterResult(NamedTuple):
    """The result of a registration."""

    entry: CatalogEntry
    created: bool
    """False if the instance already existed."""


class DeregisterResult(NamedTuple):
    """The result of a deregistration."""

    last: CatalogEntry | None
    """The removed entry, or None if the instance was not registered."""
    acknowledged: AckResult | None
    """Set if the caller requested to wait for acknowledgments."""
    superseded: bool = False
    """Another owner holds the ID, so nothing was removed."""


class DrainResult(NamedTuple):
    """The result of a drain request."""

    entries: list[CatalogEntry]
    acknowledged: AckResult | None


# ---- preservation writes ------------------------------------------------------------------------
# Builds the writes with which an operator configures or ends self-preservation.


def settings_write(service: ServiceName, values: Mapping[str, Any]) -> BatchItem:
    """Returns the write that replaces a service's settings. Empty `values` delete them."""
    key = settings_key(service)
    if not values:
        return BatchItem(key, ANY_REVISION, BatchAction.DELETE)
    return BatchItem(key, ANY_REVISION, BatchAction.PUT_KEEP, _json({"guard": dict(values)}))


def end_write(service: ServiceName, record: SelfPreservationRecord, *, confirm: bool) -> BatchItem:
    """Returns the write that ends self-preservation (see `expiry`)."""
    key = self_preservation_key(service)
    if not confirm:
        return BatchItem(key, record.revision, BatchAction.DELETE)
    value = _json({**record.fields, "state": CONFIRMED})
    return BatchItem(key, record.revision, BatchAction.PUT_KEEP, value)


def _json(data: Mapping[str, Any]) -> bytes:
    return json.dumps(data, sort_keys=True, separators=(",", ":")).encode()
