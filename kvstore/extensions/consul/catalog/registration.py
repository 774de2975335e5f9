"""Applies Consul service, node and check registrations to the registry.

A service is identified by its node and ID. It may have just been registered through another member,
so this member catches up before reporting that a service does not exist. It also catches up before
a change that its own state could make look redundant, which it would acknowledge without a write.

Requests take their keys in `write_path` in this order: check IDs, a service ID, a service's node
state, and last the key of one instance or node. The IDs have queues of their own, because a check
can move to another owner and a service to another name.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from functools import partial, reduce
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.base.audit_notes import note
from kvstore.errors import Code, EtcdError, detach
from kvstore.extensions.consul.acl.access import Authorizer
from kvstore.extensions.consul.catalog.node_keys import NodeKeys, NodeUpdate
from kvstore.extensions.consul.catalog.nodes import ALIVE, ALIVE_AGENT, MAINTENANCE, ConsulNode
from kvstore.extensions.consul.catalog.view import ConsulView, precedence
from kvstore.extensions.consul.checks.definitions import CheckDefinition, CheckRequest
from kvstore.extensions.consul.checks.states import (
    SERVICE_MAINTENANCE,
    CheckState,
    after_check_update,
    after_node_check,
    checks_of,
    definitions_of,
    heartbeat_check,
    in_service_maintenance,
    leased_checks,
    with_check,
    with_checks,
    with_maintenance,
    with_short_output,
    without_check,
)
from kvstore.extensions.consul.model.instance_data import consul_data, node_of
from kvstore.extensions.consul.model.services import (
    service_id_of,
    service_name_of,
    with_overridden_tags,
)
from kvstore.extensions.consul.snapshot.state import is_consul_copy, is_consul_registration
from kvstore.model.checks.addresses import is_host
from kvstore.model.fields import InstanceName
from kvstore.model.instances import Instance, check, encode
from kvstore.model.limits import CHECK_OUTPUT_BYTES_MAX
from kvstore.model.names import TooLargeError, instance_key, node_key
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.registry.changes import IF_TERM, InstanceUpdate
from kvstore.registry.errors import TERM_ENDED
from kvstore.registry.service import RegisterResult
from kvstore.registry.write_path import ConflictError
from kvstore.store.statemachine.auth.principal import MEMBER

type _Owner = ConsulNode | Instance
"""The node or service that a check belongs to."""
type _Merged = tuple[CatalogEntry | None, Instance | None, Instance, list[CheckRequest], bool]
"""The entry that had a registration's ID, the service with which it was merged, the stored service,
its checks with their inherited results, and whether its node had a record."""
_NO_LEASES: Final[AbstractContextManager[None]] = nullcontext()


class _Registration:
    """The arguments of `Registrar.register`, and what identifies the service."""

    __slots__ = ("checks", "key", "node", "replace_checks", "requested", "service_id", "term")

    def __init__(
        self, requested: Instance, checks: Sequence[CheckRequest], replace_checks: bool, term: int
    ) -> None:
        self.requested = requested
        self.checks = checks
        self.replace_checks = replace_checks
        self.term = term
        self.node = node_of(requested)
        self.service_id = service_id_of(requested)
        self.key = instance_key(requested.name)


async def write_or_shorten[V, T](
    write: Callable[[V], Awaitable[T]], value: V, shorten: Callable[[V], V]
) -> T:
    """Writes `value`, or `shorten(value)` if a record would be too large. Check output must not
    block a change of a service or its status."""
    try:
        return await write(value)
    except TooLargeError:
        pass
    return await write(shorten(value))


class Registrar:
    """Performs registry writes for one member's Consul clients."""

    def __init__(self, context: ExtensionContext, view: ConsulView) -> None:
        self._member = context.member
        self._registry = context.registry
        self._store = context.store
        self._access = context.access
        self._view = view
        self._keys: NodeKeys = view.keys
        self.authorizer = Authorizer(context)

    def keeping_alive(
        self,
        node: str,
        service_ids: Collection[str],
        check_ids: Collection[str] = (),
        revives: bool = False,
    ) -> AbstractContextManager[None]:
        """Keeps alive, during a request, the TTL checks that it will restart: those named, and all
        of these services. The client sends no further heartbeat until it has the response.

        With `revives`, an expired check gets its old status back meanwhile.
        """
        leases = [lease for each in check_ids for lease in self._leases_of(node, each)]
        for service_id in service_ids:
            entry = self._view.find(node, service_id)
            if entry is not None and entry.owned:
                checks = definitions_of(entry.valid_instance)
                leases += entry.lease, *(self._keys.lease_of(node, each.id) for each in checks)
        if not leases:
            return _NO_LEASES
        principal = PRINCIPAL.get()
        if self.authorizer.rules is not None:
            entries = filter(None, (self._view.find(node, each) for each in service_ids))
            owners: list[_Owner] = [each.valid_instance for each in entries]
            for check_id in check_ids:
                owners += self._owners_of(node, check_id)
            if not all(map(self._may_write, owners)):
                return _NO_LEASES
            context = copy_context()  # these needs must not authorize the request's writes
            for owner in owners:
                context.run(self.require_write, owner)
            principal = context[PRINCIPAL]
        return self._store.keeping_alive(leases, principal, revives=revives)

    # ---- permissions ---------------------------------------------------------------------

    def require_write(self, owner: _Owner, *, or_node: bool = False) -> None:
        """Raises if an ACL token may not change a node or service. With `or_node`, permission on a
        service's node suffices, as it does for removals from Consul's catalog."""
        if isinstance(owner, ConsulNode):
            self.authorizer.require("node", owner.name)
        elif or_node and self.authorizer.allows("node", node_of(owner)):
            self.authorizer.require("node", node_of(owner))
        else:
            self.authorizer.require("service", service_name_of(owner))

    def require_registration(self, requested: Instance) -> None:
        """Like `require_write`, for a service and the one that it would replace."""
        if self.authorizer.rules is not None:
            self.authorizer.require_registration(requested, self._view.spellings(requested.service))
            if (entry := self._view.find(node_of(requested), service_id_of(requested))) is not None:
                self.require_write(entry.valid_instance)

    def require_check(self, node: str, check_id: str) -> None:
        """Like `require_write`, for the current owner of a check ID, if any."""
        if self.authorizer.rules is not None and (owner := self._owner_of(node, check_id)):
            self.require_write(owner)

    def _may_write(self, owner: _Owner) -> bool:
        try:
            if self.authorizer.rules is None:
                self._access.permit_change(_key_of(owner))
            else:
                copy_context().run(self.require_write, owner)
        except EtcdError as error:
            detach(error)
            return False
        return True

    # ---- lookup --------------------------------------------------------------------------

    async def catch_up(self) -> None:
        """Waits until the view reflects every change committed before this call."""
        await self._registry.catch_up()
        await self._view.settle()

    async def find(self, node: str, service_id: str) -> CatalogEntry | None:
        """Returns a service by node and ID, or None. On a miss, catches up first."""
        await self._view.settle()
        if self._view.find(node, service_id) is None:
            await self.catch_up()
        return self._view.find(node, service_id)

    def has_check(self, node: str, check_id: str) -> bool:
        """Returns whether this member knows a check of a node or of one of its services."""
        return bool(self._owners_of(node, check_id))

    def _owner_of(self, node: str, check_id: str) -> _Owner | None:
        """Returns the node or service that owns a check, or None. If the check has copies, prefers
        one that the client may write."""
        owners = self._owners_of(node, check_id)
        return max(owners, key=self._may_write) if len(owners) > 1 else next(iter(owners), None)

    def _owners_of(self, node: str, check_id: str) -> list[_Owner]:
        owners: list[_Owner] = []
        stored_node = self._keys.nodes.get(node)
        if stored_node is not None and stored_node.check(check_id) is not None:
            owners.append(stored_node)
        services = (
            each.valid_instance for each in reversed(self._view.check_owners(node, check_id))
        )
        return [*owners, *(each for each in services if _defines(each, check_id))]

    # ---- services --------------------------------------------------------------------------

    async def on_current_state[T](
        self,
        write: Callable[[int], Awaitable[T]],
        requested: Instance | None,
        check_requests: Sequence[CheckRequest],
    ) -> T:
        """Calls `write`, which must be idempotent, once the view is current.

        `write` must pass its argument to `register`, with `requested` and `check_requests`. For a
        new service on the leader, that is a term, and replaces the read round.
        """
        # Further TTL checks get their leases before the service is written.
        writes_once = len(check_requests) < 2 or not any(
            each.definition.ttl_s for each in check_requests
        )
        if requested is not None and writes_once and (term := self._member.caught_up_term()):
            await self._registry.wait_in_sync()
            await self._view.settle()
            if self._view.find(node_of(requested), service_id_of(requested)) is None:
                try:
                    return await write(term)
                except EtcdError as error:
                    if error != TERM_ENDED:
                        raise
                    detach(error)
        await self.catch_up()
        return await write(0)

    def register(
        self,
        requested: Instance,
        check_requests: Sequence[CheckRequest],
        term: int,
        *,
        replace_checks: bool = False,
    ) -> Awaitable[Instance]:
        """Registers or updates a service from `instance_of`, and returns it as it was stored.

        `term` comes from `on_current_state`. Raises `ValidationError`, `ApiError` or `EtcdError`.
        """
        registration = _Registration(requested, check_requests, replace_checks, term)
        keys = [_id_key("check", registration.node, each.definition.id) for each in check_requests]
        keys.append(_id_key("service", registration.node, registration.service_id))
        return self._registry.run_write(keys, partial(self._register, registration))

    async def _register(self, registration: _Registration) -> Instance:
        """Stores a service, and then brings its node and the previous owners of its ID and its
        checks in line. The caller holds those IDs."""
        node, service_id, key = registration.node, registration.service_id, registration.key
        if not registration.term:
            # The service may return to the name of such a leftover, and must then be the newest.
            await self.remove_superseded(node, service_id)
        replaced, before, stored, checks, had_node = await self._registry.run_write(
            (key,), partial(self._merge_and_put, registration, set())
        )
        if replaced is None or replaced.name != stored.name:
            await self._withdraw_if_overtaken(stored.name, replaced)
        if replaced is not None and before is not None and before.name != stored.name:
            # The service was renamed, or was originally registered through another API.
            if in_service_maintenance(before):
                await self._set_maintenance(stored, str(consul_data(before)["maintenance"]))
            await self._remove_replaced(replaced, stored)
        if had_node or node in self._keys.nodes:
            await self.apply_node_state(stored, node)
        if registration.replace_checks and before is not None and in_service_maintenance(before):
            await self._set_maintenance(stored, None)  # in Consul, maintenance mode is a check
        if checks:
            await self._complete_moves(node, service_id, key, checks)
        return stored

    async def _merge_and_put(self, registration: _Registration, renewed: set[int]) -> _Merged:
        """Makes one attempt to merge a registration with the view's state and store it. If it has a
        term, it stores only a new service, and only in that term."""
        requested, term = registration.requested, registration.term
        node, service_id = registration.node, registration.service_id
        await self._view.settle()
        entry = self._view.find(node, service_id)
        self.require_registration(requested)
        if term and entry is not None:
            raise TERM_ENDED  # there may be nothing to write, which would not confirm the term
        before = entry.instance if entry is not None else None
        if before is not None and before.service != requested.service:
            # A service with the same ID from another API may be a different application.
            before = before if "node" in consul_data(before) else None
        if before is not None and before.name != requested.name:
            self._access.permit_change(instance_key(before.name))
        now_ms = self._member.wall_ms()
        checks = [self._inherit(node, service_id, each) for each in registration.checks]
        new = with_checks(requested, checks, before, now_ms, replace=registration.replace_checks)
        stored_node = self._keys.nodes.get(node)
        if stored_node is not None:  # never routable on an unhealthy node, even briefly
            status, text = stored_node.worst()
            new = after_node_check(new, status, text, now_ms)
        previous = IF_TERM.set(term)
        try:
            stored = await self._put(new, before, renewed, caught_up=not term)
        finally:
            IF_TERM.reset(previous)
        return entry, before, stored, checks, stored_node is not None

    async def _withdraw_if_overtaken(
        self, name: InstanceName, replaced: CatalogEntry | None
    ) -> None:
        """Removes a service that was just created, and raises `ConflictError`, if another member
        has given its ID to a service other than `replaced` in the meantime.

        The two have different keys, so neither write can be conditional on the other. But the later
        one in the log always sees the earlier one here, and its retry renames that service.
        """
        await self._view.settle()
        own = self._registry.entry(name)
        if own is None or own.instance is None:
            return
        if any(
            replaced is None or precedence(each) < precedence(replaced)
            for each in self._view.superseded_by(own)
        ):
            await self._registry.deregister(name, "its ID is in use", only_at=own.revision)
            raise ConflictError

    async def _remove_replaced(self, replaced: CatalogEntry, successor: Instance) -> None:
        """Removes a service that has been registered again under another name. Check updates that
        it has received since it was read follow it."""
        node, key = node_of(successor), instance_key(successor.name)
        statuses = {
            each.definition.id: each.status
            for each in checks_of(replaced.valid_instance)
            if each.definition.ttl_s
        }

        async def attempt() -> None:
            await self._view.settle()
            entry = self._registry.entry(replaced.name)
            if entry is None or entry.instance is None or entry.created != replaced.created:
                return
            await self._carry_updates(node, entry.instance, key, statuses)
            text = f"replaced by {successor.name}"
            result = await self._registry.deregister(entry.name, text, only_at=entry.revision)
            if result.last is None:
                raise ConflictError

        await self._registry.run_write((), attempt)

    async def remove_superseded(self, node: str, service_id: str) -> None:
        """Removes the older services with an ID, as far as the client may."""
        await self._view.settle()
        if (newest := self._view.find(node, service_id)) is None:
            return
        for each in self._view.superseded_by(newest):
            if self._may_write(each.valid_instance):
                self.require_write(each.valid_instance)
                await self._remove_replaced(each, newest.valid_instance)

    async def _rewrite(
        self,
        name: InstanceName,
        derive: Callable[[Instance], Instance],
        moved: Collection[str] = (),
    ) -> Instance | None:
        """Registers a service again as `derive` returns it, unless that is the same object. Returns
        the service that it replaced, or None if there is none. `moved` is as in `_put`."""
        renewed: set[int] = set()

        async def attempt() -> Instance | None:
            await self._view.settle()
            entry = self._registry.entry(name)
            before = entry.instance if entry is not None else None
            if before is not None and (after := derive(before)) is not before:
                await self._put(after, before, renewed, moved)
            return before

        return await self._registry.run_write((instance_key(name),), attempt)

    async def _put(
        self,
        new: Instance,
        before: Instance | None,
        renewed: set[int],
        moved: Collection[str] = (),
        *,
        caught_up: bool = False,
    ) -> Instance:
        """Stores an instance, restarts the TTLs of its checks and returns it as it was stored. The
        `moved` checks now belong to another service, and keep their leases.

        `new` was derived from the catalog, so a concurrent change raises `ConflictError`.
        """
        name = new.name
        self._access.permit_change(instance_key(name))
        register = partial(self._register_at, self._registry.revision_of(name), caught_up)
        if leased := leased_checks(new):
            write = partial(write_or_shorten, register, new, with_short_output)
            previous = definitions_of(before) if before is not None else []
            result = await self._keys.write_with_leases(
                write, node_of(new), leased, previous, renewed
            )
        else:
            result = await write_or_shorten(register, new, with_short_output)
        if before is not None and result.entry.instance is not before:
            await self._revoke_checks(before, [*(each.id for each in leased), *moved])
        return result.entry.valid_instance

    def _register_at(
        self, revision: int, caught_up: bool, instance: Instance
    ) -> Awaitable[RegisterResult]:
        return self._registry.register(
            instance,
            persistent=not instance.ttl_s,
            portless=True,
            caught_up=caught_up,
            only_at=revision,
        )

    async def _revoke_checks(self, before: Instance | None, left: Collection[str] = ()) -> None:
        """Revokes the leases of removed TTL checks."""
        if before is None:
            return
        for each in definitions_of(before):
            if each.ttl_s and each.id not in left:
                await self._keys.revoke_check(node_of(before), each.id)

    async def deregister(self, node: str, service_id: str, *, or_node: bool = False) -> bool:
        """Deregisters a service. Returns False if it does not exist. See `require_write`."""

        async def attempt() -> bool:
            entry = await self.find(node, service_id)
            if entry is None:
                return False
            self.require_write(entry.valid_instance, or_node=or_node)
            await self.remove_superseded(node, service_id)
            if (last := (await self._registry.deregister(entry.name)).last) is None:
                raise ConflictError  # it may just have been renamed through another member
            await self._revoke_checks(last.instance)
            return True

        return await self._registry.run_write((_id_key("service", node, service_id),), attempt)

    async def override_tags(self, name: InstanceName, requested: Instance) -> None:
        """Applies a catalog write to a service from a definition file."""
        self._access.permit_change(instance_key(name))
        await self.catch_up()
        await self._amend(name, partial(with_overridden_tags, requested))

    async def deregister_for_agent(self, node: str, service_id: str = "") -> None:
        """Deregisters a service, or the whole node. Instances from other APIs remain: they are on
        the node only because their address equals its name."""
        await self.catch_up()
        if not service_id:
            self.authorizer.require("node", node)
            self._access.permit_change(node_key(node))
        for entry in self._view.on_node(node):
            id_ = service_id_of(entry.valid_instance)
            is_replaced_copy = service_id == id_ and is_consul_copy(entry.valid_instance)
            if is_replaced_copy or (
                service_id in ("", id_) and is_consul_registration(entry.instance)
            ):
                await self.deregister(node, id_, or_node=True)
        if not service_id:
            await self._remove_node(node)

    async def remove_abandoned(self, node: ConsulNode) -> None:
        """Like `deregister_for_agent`, but removes only what is unchanged since `node` was read.
        The return of the agent changes the node and each of its services."""
        for entry in list(self._view.on_node(node.name)):
            if self._keys.nodes.get(node.name) is node and is_consul_registration(entry.instance):
                result = await self._registry.deregister(entry.name, only_at=entry.revision)
                if result.last is None:
                    return
                await self._revoke_checks(entry.instance)
        last = await self._keys.change(node.name, lambda before: None if before is node else before)
        for each in node.checks if last is node else ():
            if each.definition.id != ALIVE:  # It has a lease only if the agent has just returned.
                await self._keys.revoke_check(node.name, each.definition.id)

    async def set_maintenance(self, node: str, service_id: str, reason: str | None) -> bool:
        """Enables maintenance mode for a service, or disables it if `reason` is None. Returns False
        if the service does not exist."""
        await self.catch_up()
        entry = self._view.find(node, service_id)
        if entry is None:
            return False
        self.require_write(entry.valid_instance)
        return await self._set_maintenance(entry.valid_instance, reason)

    async def _set_maintenance(self, service: Instance, reason: str | None) -> bool:
        node_reason = self._view.node_or_default(node_of(service)).maintenance

        def change(instance: Instance, now_ms: int) -> Instance:
            if reason is not None and in_service_maintenance(instance):
                return instance  # Consul keeps the first reason
            after = with_maintenance(instance, reason, now_ms)
            if reason is None and node_reason is not None:
                after = with_maintenance(after, node_reason, now_ms, of_node=True)
            return after

        return await self._amend(service.name, change) is not None

    # ---- nodes -----------------------------------------------------------------------------

    async def register_node(self, node: ConsulNode, term: int = 0) -> None:
        """Registers a node or updates its attributes, retaining its checks. As in Consul, it
        replaces a node that has the same ID and another name. `term` is as in `register`.

        Raises `ValidationError` if the address is invalid or too long for the node's services.
        """
        note(node=node.name)

        before = self._keys.nodes.get(node.name)
        moved = self._services_to_move(before, node) if before is not None else []
        for each in (entry.valid_instance._replace(address=node.address) for entry in moved):
            check(each)
            encode(with_short_output(each))
        has_new_id = node.id and (before is None or before.id != node.id)
        replaced = self._keys.with_id(node.id) if has_new_id else ()
        for name in replaced:
            self._permit_deregistering(name)
        previous = IF_TERM.set(term)
        try:
            await self._change_record(
                node.name, lambda before: node if before is None else before.with_attributes(node)
            )
        finally:
            IF_TERM.reset(previous)
        for name in replaced:
            await self.deregister_node(name)
        for entry in moved:
            await write_or_shorten(
                partial(self._amend, entry.name),
                lambda instance, now_ms: (
                    instance._replace(address=node.address, changed_ms=now_ms)
                    if instance.address != node.address
                    else instance
                ),
                lambda move: lambda instance, now_ms: move(with_short_output(instance), now_ms),
            )

    def _services_to_move(self, before: ConsulNode, node: ConsulNode) -> list[CatalogEntry]:
        """Returns the services that inherit the node's address, and need to be given it.

        If the node's address is unchanged, these are left over from a request that failed after it
        had written the node. That excludes services whose address comes from elsewhere: the agent
        API uses the node's name, and the registry strips an address of its port or brackets.
        """
        is_moving = before.address != node.address
        may_be_incomplete = is_host(node.address) and any(
            each not in (node.address, node.name) for each in self._view.addresses_of(node.name)
        )
        return [
            entry
            for entry in (self._view.on_node(node.name) if is_moving or may_be_incomplete else ())
            if consul_data(each := entry.valid_instance).get("own") is False
            and each.address != node.address
            and (is_moving or (each.address != node.name and is_consul_registration(each)))
        ]

    async def heartbeat(self, name: str, id_: str, address: str, *, revives: bool) -> bool | None:
        """Restarts a node's `serfHealth` without the client's permissions, because the client has
        proved its right to the ID. Returns whether the node is alive, or None unless it has this
        ID, address and check."""

        def matches() -> bool:
            node = self._keys.nodes.get(name)
            return bool(node and node.check(ALIVE) and (node.id, node.address) == (id_, address))

        def applies() -> bool:
            return matches() and (revives or self._keys.nodes[name].has_live_agent)

        previous = PRINCIPAL.set(MEMBER)
        try:
            with self.keeping_alive(name, (), (ALIVE,) if applies() else ()):
                await self.catch_up()
                if not applies():
                    return False if matches() else None
                is_updated = await self.update_check(
                    name, ALIVE, ALIVE_AGENT.status, ALIVE_AGENT.output, store_output=True
                )
                return is_updated or None
        finally:
            PRINCIPAL.reset(previous)

    async def withdraw(self, name: str, id_: str, service_id: str) -> bool:
        """Deregisters a service without the client's permissions. Returns False unless its node has
        the ID, to which the client has proved its right.

        That client could otherwise only end its heartbeats, which fails all of the node's services
        and eventually removes them.
        """
        previous = PRINCIPAL.set(MEMBER)
        try:
            await self.catch_up()
            node = self._keys.nodes.get(name)
            if not service_id or node is None or node.id != id_:
                return False
            await self.deregister_for_agent(name, service_id)
            return True
        finally:
            PRINCIPAL.reset(previous)

    async def deregister_node(self, node: str) -> None:
        """Deregisters a node with all its services and checks."""
        await self.catch_up()
        self._permit_deregistering(node)
        for entry in self._view.on_node(node):
            if node_of(entry.valid_instance) == node:
                await self._registry.deregister(entry.name, "its node was deregistered")
                await self._revoke_checks(entry.instance)
        await self._remove_node(node)

    async def _remove_node(self, node: str) -> None:
        for each in self._view.node_or_default(node).checks:
            await self._keys.revoke_check(node, each.definition.id)
        await self._keys.change(node, lambda _before: None)

    def _permit_deregistering(self, node: str) -> None:
        """Raises unless the client may remove everything on a node, so that a denied request
        removes nothing."""
        self.authorizer.require("node", node)
        if node in self._keys.nodes:
            self._access.permit_change(node_key(node))
        for entry in self._view.on_node(node):
            self._access.permit_change(instance_key(entry.name))

    async def set_node_maintenance(self, node: str, reason: str | None) -> None:
        """Enables maintenance mode for a node and its services, or disables it if `reason` is
        None."""

        def change(before: ConsulNode | None) -> ConsulNode | None:
            if (before is None or before.maintenance is None) == (reason is None):
                return before  # Consul keeps the first reason
            after = (before or ConsulNode(node, node))._replace(maintenance=reason)
            return after if after.has_state else None

        await self.catch_up()
        self.authorizer.require("node", node)
        await self.change_node(node, change)

    async def change_node(self, name: str, change: NodeUpdate) -> ConsulNode | None:
        """Updates a node's record and then propagates the change to its services. Returns the
        record that it replaced."""
        before = await self._change_record(name, change)
        await self._view.settle()
        for entry in self._view.on_node(name):
            await self.apply_node_state(entry.valid_instance, name)
        return before

    async def _change_record(self, name: str, change: NodeUpdate) -> ConsulNode | None:
        return await write_or_shorten(
            partial(self._keys.change, name),
            change,
            lambda _: lambda before: (after := change(before)) and after.with_short_output(),
        )

    async def apply_node_state(self, instance: Instance, name: str) -> None:
        """Applies a node's checks and maintenance mode to a service. Starts over if the node
        changes in the meantime, because that writer may have found the service up to date."""

        def apply(current: Instance, now_ms: int) -> Instance:
            self._keys.try_settle()
            return (self._keys.nodes.get(name) or ConsulNode(name, name)).apply_to(current, now_ms)

        async def attempt() -> None:
            node = self._keys.nodes.get(name)
            await self._amend(instance.name, apply)
            if await is_outdated() and self._keys.nodes.get(name) != node:
                raise ConflictError

        async def is_outdated() -> bool:
            await self._keys.refresh()
            entry = self._registry.entry(instance.name)
            current = entry.instance if entry is not None else None
            return current is not None and apply(current, 0) is not current

        if await is_outdated():
            await self._registry.run_write((_id_key("node state", name, instance.id),), attempt)

    async def _amend(
        self,
        name: InstanceName,
        change: InstanceUpdate,
        *,
        is_heartbeat: bool = False,
        revives: bool = True,
    ) -> Instance | None:
        """Changes a service of a current view, and returns it. Returns None if it is gone."""
        try:
            entry = await self._registry.update(
                name, change, is_heartbeat=is_heartbeat, caught_up=True, revives=revives
            )
        except EtcdError as error:
            if error.code is not Code.NOT_FOUND:
                raise
            detach(error)
            return None
        return entry.instance

    # ---- checks ----------------------------------------------------------------------------

    async def add_check(self, node: str, service_id: str, check_request: CheckRequest) -> bool:
        """Adds a check to a service, or to the node if `service_id` is empty. Returns False if the
        service does not exist."""
        keys = [_id_key("check", node, check_request.definition.id)]
        keys += [_id_key("service", node, service_id)] if service_id else []
        return await self._registry.run_write(
            keys, partial(self._add_check, node, service_id, check_request)
        )

    async def _add_check(self, node: str, service_id: str, check_request: CheckRequest) -> bool:
        await self._view.settle()
        check_request = self._inherit(node, service_id, check_request)

        def add(before: Instance) -> Instance:
            return with_check(before, check_request, self._member.wall_ms())

        if service_id:
            if (entry := await self.find(node, service_id)) is None:
                return False
            self.require_write(entry.valid_instance)
            if await self._rewrite(entry.name, add) is None:
                raise ConflictError  # it may just have been renamed
            target = instance_key(entry.name)
        else:
            target = node_key(node)
            self.authorizer.require("node", node)
            definition = check_request.definition
            if definition.ttl_s:
                await self._keys.report(node, definition.id, definition.ttl_s)
            now_ms = self._member.wall_ms()
            await self.change_node(
                node,
                lambda before: (before or ConsulNode(node, node)).with_check(check_request, now_ms),
            )
        await self._complete_moves(node, service_id, target, (check_request,))
        return True

    def _other_owners(self, node: str, service_id: str, check_ids: Collection[str]) -> list[_Owner]:
        """Returns the owners of these checks other than `service_id`, which is empty for the node.
        Omits those that the client may not change."""
        owners: dict[bytes, _Owner] = {
            instance_key(entry.name): entry.valid_instance
            for check_id in check_ids
            for entry in self._view.check_owners(node, check_id)
            if service_id_of(entry.valid_instance) != service_id
        }
        stored_node = self._keys.nodes.get(node)
        if service_id and stored_node is not None and any(map(stored_node.check, check_ids)):
            owners[node_key(node)] = stored_node
        return list(filter(self._may_write, owners.values()))

    def _inherit(self, node: str, service_id: str, request: CheckRequest) -> CheckRequest:
        """Returns the request with the check's current result, if it moves from another owner. A
        check that is reported externally carries its own result."""
        definition = request.definition
        if definition.ttl_s or request.probe is not None:
            for owner in self._other_owners(node, service_id, (definition.id,)):
                if (state := _state_of(owner, definition.id)) is not None:
                    return request._replace(status=state.status, output=state.output)
        return request

    async def _complete_moves(
        self, node: str, service_id: str, target: bytes, requests: Sequence[CheckRequest]
    ) -> None:
        """Removes checks that were just registered from their previous owners, because a check ID
        is unique per node. An update that reached the previous owner after `_inherit` follows its
        check. `target` is the key of the new owner. The caller holds the check IDs.

        Raises `ConflictError` if a check has lost its last owner, because another member was moving
        it in the opposite direction.
        """
        check_ids = {each.definition.id for each in requests}

        async def attempt(owner: _Owner, statuses: dict[str, str]) -> _Owner | None:
            last = await self._remove_checks(owner, check_ids, moved=True, if_statuses=statuses)
            if await self._carry_updates(node, last, target, statuses):
                raise ConflictError
            return last

        for owner in self._other_owners(node, service_id, check_ids):
            self.require_write(owner)
            inherited = {
                each.definition.id: each.status for each in requests if each.definition.ttl_s
            }
            last = await self._registry.run_write((), partial(attempt, owner, inherited))
            await self._view.settle()
            if any(_state_of(last, id_) and not self._owners_of(node, id_) for id_ in check_ids):
                raise ConflictError

    async def _carry_updates(
        self, node: str, source: _Owner | None, target: bytes, statuses: dict[str, str]
    ) -> bool:
        """Copies the checks of `source` that differ from `statuses` to the owner with the key
        `target`, and records that in `statuses`. Returns whether there were any."""
        updated = _updated_checks(source, statuses)
        for state in updated:
            check_id = state.definition.id
            await self._view.settle()
            for owner in self._owners_of(node, check_id):
                if _key_of(owner) == target:
                    await self._update_copy(
                        node, owner, check_id, state.status, state.output, False
                    )
            statuses[check_id] = state.status
        return bool(updated)

    async def remove_check(self, node: str, check_id: str, *, or_node: bool = False) -> bool:
        """Removes a node or service check. Removing a maintenance check ends maintenance mode.
        Returns False if the check does not exist."""

        async def attempt() -> bool:
            await self._view.settle()
            found = self._owner_of(node, check_id)
            if found is None:
                return False
            self.require_write(found, or_node=or_node)
            if not _state_of(await self._remove_checks(found, (check_id,), moved=False), check_id):
                raise ConflictError  # it may just have moved
            return True

        # The other checks of its service are restarted.
        owners = [
            service_id_of(each.valid_instance) for each in self._view.check_owners(node, check_id)
        ]
        with self.keeping_alive(node, owners):
            await self.catch_up()
            if await self._registry.run_write((_id_key("check", node, check_id),), attempt):
                return True
        if check_id == MAINTENANCE and self._view.node_or_default(node).maintenance is not None:
            await self.set_node_maintenance(node, None)
            return True
        entry = self._view.find(node, check_id.removeprefix(SERVICE_MAINTENANCE))
        if (
            entry
            and check_id.startswith(SERVICE_MAINTENANCE)
            and in_service_maintenance(entry.valid_instance)
        ):
            self.require_write(entry.valid_instance, or_node=or_node)
            await self._set_maintenance(entry.valid_instance, None)
            return True
        return False

    async def _remove_checks(
        self,
        owner: _Owner,
        check_ids: Collection[str],
        *,
        moved: bool,
        if_statuses: Mapping[str, str] | None = None,
    ) -> _Owner | None:
        """Removes checks from their owner, and returns the owner as it was just before. Checks that
        have `moved` keep their leases. Removes nothing if a status differs from `if_statuses`."""

        def from_service(before: Instance) -> Instance:
            if if_statuses and _updated_checks(before, if_statuses):
                return before
            defined = [each for each in check_ids if _defines(before, each)]
            return reduce(without_check, defined, before)

        def from_node(before: ConsulNode | None) -> ConsulNode | None:
            if if_statuses and _updated_checks(before, if_statuses):
                return before
            after = before and reduce(ConsulNode.without_check, check_ids, before)
            return after if after is not None and after.has_state else None

        if isinstance(owner, Instance):
            return await self._rewrite(owner.name, from_service, check_ids if moved else ())
        last = await self.change_node(owner.name, from_node)
        for check_id in () if moved else check_ids:
            if _state_of(last, check_id):
                await self._keys.revoke_check(owner.name, check_id)
        return last

    async def update_check(
        self, node: str, check_id: str, status: str, output: str, *, store_output: bool = False
    ) -> bool:
        """Applies a check update. Returns False if the check does not exist or is run by the
        cluster. Without `store_output`, only a change of status is written. With it, the update is
        part of a registration, which has caught up."""
        output = output.encode("utf-8", "replace")[:CHECK_OUTPUT_BYTES_MAX].decode(errors="ignore")
        attempt = partial(self._update_check, node, check_id, status, output, store_output)
        with self.keeping_alive(node, (), (check_id,), status == "passing"):
            if not store_output:
                await self.catch_up()
            return await self._registry.run_write(
                (_id_key("check", node, check_id),), attempt, concurrent=True
            )

    async def _update_check(
        self, node: str, check_id: str, status: str, output: str, store_output: bool
    ) -> bool:
        """Makes one attempt, which conflicts if the check leaves an owner in the meantime.

        A check that is moving has two owners. Both get the update, because the move copies the
        status of the previous one until it has removed the check there.
        """
        await self._view.settle()
        owners = self._owners_of(node, check_id)
        if len(owners) > 1:
            owners = list(filter(self._may_write, owners)) or owners[:1]
        is_updated = False
        # The owner that the ID refers to is last, and sets the TTL. mypyc fails on `reversed` here.
        for owner in owners[::-1]:
            is_updated = await self._update_copy(
                node, owner, check_id, status, output, store_output
            )
        return is_updated

    async def _update_copy(
        self, node: str, found: _Owner, check_id: str, status: str, output: str, store_output: bool
    ) -> bool:
        """Updates a check on one owner."""
        self.require_write(found)
        if isinstance(found, ConsulNode):
            check = found.check(check_id)
            assert check is not None
            expired = await self._restart_ttl(node, check.definition)
            if check.status != status or store_output or expired:
                last = await self.update_node_check(node, check_id, status, output, expired=expired)
                if last is None or last.check(check_id) is None:
                    raise ConflictError
            return True
        definitions = definitions_of(found)
        definition = next(each for each in definitions if each.id == check_id)
        if definition.interval:
            return False  # clients cannot update a cluster-run check
        is_heartbeat = heartbeat_check(found, definitions) == check_id
        expired = not is_heartbeat and await self._restart_ttl(node, definition)

        def has_check(each: Instance | None) -> bool:
            return each is found or (each is not None and _defines(each, check_id))

        def change(each: Instance, now_ms: int) -> Instance:
            if not has_check(each):
                return each
            if expired:
                each = after_check_update(each, check_id, "critical", output, now_ms)
            return after_check_update(
                each, check_id, status, output, now_ms, store_output=store_output
            )

        stored = await self._amend(
            found.name, change, is_heartbeat=is_heartbeat, revives=status == "passing"
        )
        if not has_check(stored):
            raise ConflictError
        return True

    def _leases_of(self, node: str, check_id: str) -> list[int]:
        """Returns the leases that an update of a check renews, as far as this member knows."""
        if lease := self._keys.lease_of(node, check_id):
            return [lease]
        return [
            each.lease
            for each in self._view.check_owners(node, check_id)
            if heartbeat_check(each.valid_instance, definitions_of(each.valid_instance)) == check_id
        ]

    async def _restart_ttl(self, node: str, check: CheckDefinition) -> bool:
        """Renews a check's own lease, and returns whether it had expired. The update must then be
        written even if the status looks unchanged, to void a pending write of the expiry."""
        return check.ttl_s != 0 and await self._keys.report(
            node, check.id, check.ttl_s, registered=True
        )

    async def update_node_check(
        self, node: str, check_id: str, status: str, output: str, *, expired: bool = False
    ) -> ConsulNode | None:
        """Applies an update of a node-level check, whose TTL may have `expired` before. Returns the
        record that it replaced."""
        now_ms = self._member.wall_ms()

        def change(before: ConsulNode | None) -> ConsulNode | None:
            if before is not None and expired:
                before = before.after_check_update(check_id, "critical", output, now_ms)
            return before and before.after_check_update(check_id, status, output, now_ms)

        return await self.change_node(node, change)


def _id_key(kind: str, node: str, id_: str) -> bytes:
    """Returns the name of the write queue for a service ID or check ID. It is not a stored key."""
    return f"\0{kind}\0{node}\0{id_}".encode(errors="surrogatepass")


def _state_of(owner: _Owner | None, check_id: str) -> CheckState | None:
    if owner is None:
        return None
    states = owner.check_states() if isinstance(owner, ConsulNode) else checks_of(owner)
    return next((each for each in states if each.definition.id == check_id), None)


def _updated_checks(owner: _Owner | None, statuses: Mapping[str, str]) -> list[CheckState]:
    """Returns the owner's checks whose status differs from the one given for their ID."""
    states = [_state_of(owner, check_id) for check_id in statuses]
    return [each for each in states if each and each.status != statuses[each.definition.id]]


def _key_of(owner: _Owner) -> bytes:
    return node_key(owner.name) if isinstance(owner, ConsulNode) else instance_key(owner.name)


def _defines(instance: Instance, check_id: str) -> bool:
    return any(each.id == check_id for each in definitions_of(instance))
