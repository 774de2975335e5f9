"""Operations on quotas, usage and the owners of leases. etcd servers do not support them.

    client.call(quotas.set_quota(namespace="payment", keys=100_000))

Changing a quota requires the `root` role. Other users see their own user and roles, and the
prefixes and namespaces that they may read.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from kvstore.client.call import Effect, Unary
from kvstore.client.keys import Key, to_bytes
from kvstore.pb import quotas_pb2 as pb

__all__ = (
    "UNLIMITED",
    "OwnedLease",
    "Quota",
    "Usage",
    "leases",
    "quotas",
    "remove_quota",
    "revoke_leases",
    "set_quota",
    "usage",
)

UNLIMITED: Final = -1
"""The value with which `set_quota` removes a limit."""
KEY_LIMITS: Final = ("bytes", "keys", "instances")
USER_LIMITS: Final = ("leases", "watches", "rate")
REVOCATIONS_MAX: Final = 1_000
_COUNT_TIMEOUT_S: Final = 60.0
"""The default timeout of requests whose time depends on the number of keys or leases."""


class Quota(NamedTuple):
    """The limits of a subject.

    Attributes:
        kind: `prefix`, `namespace`, `user` or `role`.
        name: The subject's name. Bytes of a prefix that are not UTF-8 are surrogates.
        limits: The limits that are set, by the name of their argument of `set_quota`.
    """

    kind: str
    name: str
    limits: Mapping[str, int]


class Usage(NamedTuple):
    """What a subject uses.

    Attributes:
        kind: `prefix`, `namespace`, `user` or `role`.
        name: The subject's name. The user "" stands for the clients without a user.
        limits: As in `Quota`.
        used: The amounts, by the same names. Users and roles have no keys, and prefixes no users.
            A namespace has the sums of the users that are granted it for writing. `watches` and
            `rate` are the sums of all members.
        on_one_member: The highest `watches` and `rate` on one member, to which the limits apply.
        unused_leases: How many of the leases have no keys.
        delayed: The requests that a rate limit has delayed since the members have started.
        rejected: Those that it has rejected.
        is_counting: Whether the keys of a new quota are still being counted.
        missing_members: The members whose watches and requests are missing.
    """

    kind: str
    name: str
    limits: Mapping[str, int]
    used: Mapping[str, float]
    on_one_member: Mapping[str, float]
    unused_leases: int
    delayed: int
    rejected: int
    is_counting: bool
    missing_members: tuple[str, ...]

    def fraction(self, resource: str) -> float:
        """Returns the used part of the limit on `resource`, such as 0.5, or 0 without a limit."""
        if resource not in self.limits:
            return 0.0
        return self.on_one_member.get(resource, self.used[resource]) / max(self.limits[resource], 1)


class OwnedLease(NamedTuple):
    """A lease with its owner.

    Attributes:
        id: The lease ID.
        owner: The user that has granted it, or "" if there was none.
        ttl: The granted TTL in seconds.
        has_keys: Whether any key is attached to it.
    """

    id: int
    owner: str
    ttl: int
    has_keys: bool


def set_quota(
    *,
    prefix: Key | None = None,
    namespace: str | None = None,
    user: str | None = None,
    role: str | None = None,
    **limits: int,
) -> Unary[tuple[Quota, ...]]:
    """Sets limits for a prefix or a namespace, for a user or a role, or for one of each.

    Args:
        prefix: The keys that start with this.
        namespace: All keys of this namespace.
        user: This user.
        role: All users of this role together.
        **limits: `bytes`, `keys` and `instances` for the prefix or namespace. `leases`, `watches`
            and `rate`, in requests per second, for the user or role; the last two apply on each
            member. `UNLIMITED` removes a limit, and limits that are not passed stay as they are.

    Returns:
        An operation whose result is the resulting quota of each subject.

    Raises:
        ValueError: A limit has no subject to apply to, or a subject has no limit.
    """
    if unknown := limits.keys() - {*KEY_LIMITS, *USER_LIMITS}:
        raise ValueError(
            f"unknown limit {min(unknown)!r}: use {', '.join(KEY_LIMITS + USER_LIMITS)}"
        )
    request = pb.SetQuotasRequest()
    for subject, names, kinds in (
        (_subject(prefix=prefix, namespace=namespace), KEY_LIMITS, "a prefix or a namespace"),
        (_subject(user=user, role=role), USER_LIMITS, "a user or a role"),
    ):
        values = {name: limits[name] for name in names if name in limits}
        if subject is None and values:
            raise ValueError(f"a limit on {next(iter(values))} needs {kinds}")
        if subject is not None and not values:
            raise ValueError(
                f"the quota of {kinds} needs a limit on {', '.join(names[:2])} or {names[2]}"
            )
        if subject is not None:
            request.quotas.add(subject=subject, limits=pb.Limits(**values))
    if not request.quotas:
        raise ValueError("a quota needs a prefix, a namespace, a user or a role, and a limit")
    return Unary.of(request, Effect.REPEATABLE, _quotas)


def remove_quota(
    *,
    prefix: Key | None = None,
    namespace: str | None = None,
    user: str | None = None,
    role: str | None = None,
) -> Unary[None]:
    """Removes all limits of one `prefix`, `namespace`, `user` or `role`.

    The operation fails with code NOT_FOUND if it has no quota.
    """
    subject = _subject(prefix=prefix, namespace=namespace, user=user, role=role)
    if subject is None:
        raise ValueError("a quota needs a prefix, a namespace, a user or a role")
    return Unary.of(pb.RemoveQuotaRequest(subject=subject), Effect.WRITE, lambda _response: None)


def quotas() -> Unary[tuple[Quota, ...]]:
    """Lists the quotas."""
    return Unary.of(pb.ListQuotasRequest(), Effect.READ, _quotas)


def usage(
    *,
    prefix: Key | None = None,
    namespace: str | None = None,
    user: str | None = None,
    role: str | None = None,
    count_keys: bool = True,
) -> Unary[tuple[Usage, ...]]:
    """Reports the usage of all namespaces and users and of all quotas, or that of one subject.

    Args:
        prefix: Only this prefix, which must have a quota.
        namespace: Only this namespace.
        user: Only this user.
        role: Only this role.
        count_keys: Include the namespaces without a quota, whose keys the member must count.
    """
    request = pb.GetUsageRequest(
        subject=_subject(prefix=prefix, namespace=namespace, user=user, role=role),
        skip_namespaces_without_quota=not count_keys,
    )
    return Unary.of(request, Effect.READ, _usage, default_timeout_s=_COUNT_TIMEOUT_S)


def leases(*, owner: str | None = None, only_unused: bool = False) -> Unary[tuple[OwnedLease, ...]]:
    """Lists leases. Users see those of the users with whom they share a role.

    Args:
        owner: Only the leases of this user.
        only_unused: Only the leases without keys.
    """
    return Unary.of(
        pb.ListLeasesRequest(owner=owner, only_unused=only_unused),
        Effect.READ,
        lambda m: tuple(OwnedLease(it.ID, it.owner, it.ttl_s, it.has_keys) for it in m.leases),
        default_timeout_s=_COUNT_TIMEOUT_S,
    )


def revoke_leases(ids: Iterable[int], *, only_unused: bool = False) -> Unary[int]:
    """Revokes up to 1,000 leases, and deletes their keys.

    Args:
        ids: The lease IDs. Leases that are gone are skipped.
        only_unused: Skip a lease that has a key at the moment of its revocation.

    Returns:
        An operation whose result is the number of revoked leases.
    """
    request = pb.RevokeLeasesRequest(IDs=ids, only_unused=only_unused)
    return Unary.of(
        request, Effect.REPEATABLE, lambda m: int(m.revoked), default_timeout_s=_COUNT_TIMEOUT_S
    )


def _subject(**names: Key | None) -> pb.Subject | None:
    given = {kind: name for kind, name in names.items() if name is not None}
    if len(given) > 1:
        raise ValueError(f"cannot combine a {' and a '.join(given)}: use one of them")
    for kind, name in given.items():
        return pb.Subject(kind=kind.upper(), name=to_bytes(name))
    return None


def _quota(message: Any) -> Quota:
    return Quota(
        pb.Subject.Kind.Name(message.subject.kind).lower(),
        message.subject.name.decode(errors="surrogateescape"),
        {field.name: value for field, value in message.limits.ListFields()},
    )


def _quotas(response: Any) -> tuple[Quota, ...]:
    return tuple(map(_quota, response.quotas))


def _usage(response: Any) -> tuple[Usage, ...]:
    missing_members = tuple(response.missing_members)
    rows = []
    for each in response.usage:
        quota = _quota(each)
        resources = {"prefix": KEY_LIMITS, "namespace": KEY_LIMITS + USER_LIMITS}
        used = {name: getattr(each, name) for name in resources.get(quota.kind, USER_LIMITS)}
        on_one_member = {"watches": each.member_watches, "rate": each.member_rate}
        counters = each.unused_leases, each.delayed, each.rejected
        rows.append(
            Usage(*quota, used, on_one_member, *counters, each.is_counting, missing_members)
        )
    return tuple(rows)
