"""The health reserve: space beyond the quota in which instance health can still change.

A full store rejects puts, but clients must still learn that an instance is down or draining. Such
a change is proposed as a RESERVE_BATCH entry, which members apply despite the NOSPACE alarm and the
quotas of namespaces and users.

1. The proposing member decides what qualifies and whether the reserve has space. Applying the entry
   depends on neither, so all members reach the same state whatever their file sizes and quotas.
2. Authorization is the same as for a BATCH, and a CORRUPT alarm rejects both.
3. Clients can use only part of the reserve, so they cannot keep the leader from marking an
   instance DOWN.
4. The reserve is part of the quota mechanism. A full disk still rejects every put.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.extension import installed
from kvstore.errors import DISK_SPACE_LOW, NO_SPACE, PERMISSION_DENIED, EtcdError, detach
from kvstore.model.instances import Instance, results_of
from kvstore.model.limits import CHECK_OUTPUT_BYTES_MAX
from kvstore.model.names import (
    SELF_PRESERVATION_PREFIX,
    SERVICES_PREFIX,
    ValidationError,
    split_key,
)
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.catalog import Catalog, CatalogEntry
from kvstore.registry.errors import not_written
from kvstore.registry.ownership import token_of, with_token
from kvstore.store.member.results import BatchResult, decode_batch_result
from kvstore.store.statemachine import (
    ANY_REVISION,
    MEMBER,
    BatchAction,
    BatchFailure,
    BatchItem,
    Principal,
)
from kvstore.store.statemachine.batch import with_final_ttls
from kvstore.store.statemachine.command import CommandKind, batch_payload
from kvstore.store.statemachine.features import HEALTH_RESERVE
from kvstore.store.statemachine.quota import batch_cost

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


GROWTH_BYTES_MAX: Final = 2 * CHECK_OUTPUT_BYTES_MAX
"""How much a client's health change may add to a value: a check's output and a reason."""
_CLIENT_PERCENT: Final = 75
"""The part of the reserve that client requests can use."""


async def submit_health(
    member: Member,
    items: Sequence[BatchItem],
    *,
    if_term: int = 0,
    principal: Principal | None = MEMBER,
    qualifies: Callable[[EtcdError], bool] = lambda _error: True,
) -> BatchResult:
    """Like `kv.write_batch_async`, but uses the reserve if space is lacking and `qualifies`.

    The items may then have different revisions, which their outcomes give.
    """
    try:
        response = await member.kv.write_batch_async(items, if_term=if_term, principal=principal)
        shortage = next(filter(None, (each.space_error() for each in response.outcomes)), None)
        if shortage is None or not qualifies(shortage):
            return response
    except EtcdError as error:
        if error != NO_SPACE or not qualifies(error):
            raise
        detach(error)
        return await use_reserve(member, items, if_term=if_term, principal=principal)
    outcomes = list(response.outcomes)
    rejected = [at for at, outcome in enumerate(outcomes) if outcome.space_error()]
    retried = [items[at] for at in rejected]
    second = await use_reserve(member, retried, if_term=if_term, principal=principal)
    for at, outcome in zip(rejected, second.outcomes, strict=True):
        outcomes[at] = outcome
    return BatchResult(second.revision, outcomes)


async def use_reserve(
    member: Member,
    items: Sequence[BatchItem],
    *,
    if_term: int = 0,
    principal: Principal | None = MEMBER,
) -> BatchResult:
    """Writes health changes to a full store. Raises NO_SPACE if the reserve is unavailable."""
    if member.maintenance.disk.low_on_space:
        raise DISK_SPACE_LOW
    percent = 100 if principal is MEMBER else _CLIENT_PERCENT
    with member.maintenance.quota.reserving(batch_cost(items), percent):
        try:
            await member.maintenance.features.demand(HEALTH_RESERVE)
        except EtcdError as error:
            detach(error)
            raise NO_SPACE from None  # The changes have not been proposed.
        settled = with_final_ttls(items, member.machine.config.min_lease_ttl_s)
        payload = batch_payload(member.wall_ms(), if_term, settled, final_ttls=True)
        return decode_batch_result(
            await member.write_async(CommandKind.RESERVE_BATCH, payload, principal)
        )


async def put_in_reserve(
    member: Member,
    key: bytes,
    value: bytes,
    expected_mod: int = ANY_REVISION,
    *,
    lease: int = 0,
    ttl_s: int = 0,
) -> int:
    """Puts one key for the current user, granting `lease` if given. Returns the revision, or 0
    after a conflict. The caller has verified that the put is a health change."""
    action = BatchAction.PUT_NEW_LEASE if lease else BatchAction.PUT_KEEP
    item = BatchItem(key, expected_mod, action, value, lease, ttl_s)
    try:
        response = await use_reserve(member, (item,), principal=PRINCIPAL.get())
    except EtcdError as error:
        raise not_written(error) from None
    outcome = response.outcomes[0]
    if outcome.failure is BatchFailure.DENIED:
        raise PERMISSION_DENIED.with_detail(outcome.message)
    return response.revision if outcome.failure is BatchFailure.NONE else 0


def is_health_change(catalog: Catalog, item: BatchItem, *, any_output: bool = False) -> bool:
    """Returns whether a client's put changes only an instance's health or owner, or ends
    self-preservation. Without `any_output`, a new text is not enough: a status must change."""
    new_lease = item.action == BatchAction.PUT_NEW_LEASE
    if not (new_lease or item.action == BatchAction.PUT_KEEP) or item.expected_mod <= 0:
        return False
    if item.key.startswith(SELF_PRESERVATION_PREFIX):
        return not new_lease
    if not item.key.startswith(SERVICES_PREFIX):
        return False
    try:
        entry = catalog.entry(split_key(item.key))
    except ValidationError:
        return False
    if entry is None or entry.revision != item.expected_mod:
        # The put can only fail its condition, and the caller then retries with the new state.
        return entry is None or entry.revision > item.expected_mod
    before = entry.instance
    after = CatalogEntry(
        entry.name, item.value, entry.revision, entry.lease, entry.created
    ).instance
    if before is None or after is None:
        return False
    if new_lease:
        # A successor needs its own token and lease, or its predecessor would deregister it.
        changed = token_of(after) not in ("", token_of(before))
        after = with_token(after, token_of(before))._replace(lease=before.lease)
    else:
        changed = any_output or _health(before) != _health(after)
    return (
        changed
        and len(item.value) <= len(entry.value) + GROWTH_BYTES_MAX
        and _registration(before) == _registration(after)
    )


def _health(instance: Instance) -> tuple[object, ...]:
    """Returns an instance's statuses, without any client-supplied text."""
    results = [result.status for result in results_of(instance.check)]
    return instance.reported, instance.override, instance.silent, instance.stale, results


def _registration(instance: Instance) -> dict[str, Any]:
    """Returns the fields that a health change must not modify."""
    fields = instance._asdict()
    for name in ("reported", "override", "silent", "stale", "changed_ms", "reason", "check"):
        del fields[name]
    extra = fields["extra"] = dict(instance.extra)
    for owner in (each for each in installed() if each.health_fields):
        section = extra.get(owner.name, {})
        if isinstance(section, Mapping):
            extra[owner.name] = {
                name: value for name, value in section.items() if name not in owner.health_fields
            }
    return fields
