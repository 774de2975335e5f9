"""Computes the changes between the desired and the stored plans and clients."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvstore.extensions.mesh.quotas.index import PlanIndex
from kvstore.extensions.mesh.quotas.records import KEYS_MAX, ApiKey, Client, Plan
from kvstore.model.names import ValidationError


class DesiredClient(NamedTuple):
    """The desired state of a client."""

    name: str
    plan: str
    digests: tuple[bytes, ...]
    """The SHA-256 digests of its keys. Empty leaves the keys unchanged."""


class PlanChange(NamedTuple):
    """A change to a plan. `before` is None for a new plan."""

    before: Plan | None
    after: Plan


class ClientChange(NamedTuple):
    """A change to a client. `before` is None for a new client."""

    before: Client | None
    after: Client
    new_keys: int = 0
    revoked_keys: int = 0


def plan_changes(index: PlanIndex, desired: Iterable[Plan]) -> list[PlanChange]:
    """Returns the change for each plan. Raises `ValidationError` for a duplicate."""
    changes = [PlanChange(index.plans.get(each.name), each) for each in desired]
    _check_once("plan", (each.after.name for each in changes))
    return changes


def client_changes(
    index: PlanIndex, desired: Sequence[DesiredClient], plans: Iterable[str], now_ms: int
) -> list[ClientChange]:
    """Returns the change for each client. `plans` are the plans being applied with them. Raises
    `ValidationError` if any client is invalid."""
    _check_once("client", (each.name for each in desired))
    known = {*index.plans, *plans}
    for each in desired:
        if each.plan not in known:
            raise ValidationError(
                f"client {each.name} refers to plan {each.plan}, which does not exist"
            )
    changes = [_change(index.clients.get(each.name), each, now_ms) for each in desired]
    _check_holders(index, [each.after for each in changes])
    return changes


def _change(before: Client | None, desired: DesiredClient, now_ms: int) -> ClientChange:
    name, digests = desired.name, dict.fromkeys(desired.digests)
    if not digests:
        if before is None:
            raise ValidationError(f"new client {name} has no key")
        return ClientChange(before, before._replace(plan=desired.plan))
    if len(digests) > KEYS_MAX:
        raise ValidationError(
            f"client {name} has too many keys: {len(digests)} (maximum {KEYS_MAX})"
        )
    if any(len(digest) != 32 for digest in digests):
        raise ValidationError(f"client {name} has an invalid key digest: SHA-256 has 32 bytes")
    held = {key.digest: key for key in before.keys if key.is_valid(now_ms)} if before else {}
    new, revoked = len(digests.keys() - held.keys()), len(held.keys() - digests.keys())
    if before and not new and not revoked and not any(key.until_ms for key in held.values()):
        keys = before.keys
    else:
        # A listed key that was about to expire becomes permanent again.
        created = {digest: key.created_ms for digest, key in held.items()}
        new_keys = [ApiKey(digest, created.get(digest, now_ms)) for digest in digests]
        keys = tuple(sorted(new_keys, key=lambda key: key.created_ms))
    return ClientChange(before, Client(name, desired.plan, keys), new, revoked)


def _check_once(kind: str, names: Iterable[str]) -> None:
    for name, count in Counter(names).most_common(1):
        if count > 1:
            raise ValidationError(f"duplicate {kind} {name}")


def _check_holders(index: PlanIndex, clients: Sequence[Client]) -> None:
    """Raises `ValidationError` if two clients would share an API key."""
    changing = {client.name for client in clients}
    holders = {
        digest: holder.client.name
        for digest, holder in index.holders.items()
        if holder.client.name not in changing
    }
    for client in clients:
        for key in client.keys:
            other = holders.setdefault(key.digest, client.name)
            if other != client.name:
                raise ValidationError(
                    f"{client.name} and {other} have the same key; each needs its own"
                )
