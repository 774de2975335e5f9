"""The Quotas service: limits and usage of prefixes, namespaces, users and roles."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from weakref import WeakValueDictionary

from kvstore.errors import Code, EtcdError
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.pb import quotas_pb2 as pb
from kvstore.registry.service import RegistryService
from kvstore.registry.usage.quotas import (
    LIMIT_NAMES,
    NO_LIMITS,
    UNLIMITED,
    Limits,
    Subject,
    SubjectKind,
    checked_subject,
    may_see,
    remove_quota,
    set_quotas,
)
from kvstore.registry.usage.rows import UsageRow


class QuotaService(GrpcService):
    """Implements kvstore.quotas.v1.Quotas."""

    path = "/kvstore.quotas.v1.Quotas/"
    small_requests = ("SetQuotasRequest",)

    def __init__(self, registry: RegistryService, interceptors: Interceptors) -> None:
        super().__init__(registry.member, interceptors)
        self._registry = registry
        self._reporting: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """A report can count many keys and no rate limit applies, so a user gets one at a time."""

    @rpc("SetQuotas")
    async def set_quotas(self, request: pb.SetQuotasRequest, call: Call) -> pb.SetQuotasResponse:
        """Sets or removes some limits of each subject."""
        changes = [(_subject(each.subject), _limit_changes(each.limits)) for each in request.quotas]
        for subject, _ in changes:
            is_new = subject not in self._member.machine.quotas.limits
            if subject.kind == SubjectKind.NAMESPACE and is_new:
                await self._registry.require_known_namespace(subject.name.decode())
        await set_quotas(self._member, changes, call.principal)
        limits = self._member.machine.quotas.limits
        quotas = [_quota_message(subject, limits.get(subject, NO_LIMITS)) for subject, _ in changes]
        return pb.SetQuotasResponse(quotas=quotas)

    @rpc("RemoveQuota")
    async def remove_quota(self, request: pb.RemoveQuotaRequest, call: Call) -> bytes:
        """Removes all limits of a subject."""
        subject = _subject(request.subject)
        if not await remove_quota(self._member, subject, call.principal):
            raise EtcdError(Code.NOT_FOUND, f"kvstore: {subject} has no quota")
        return b""

    @rpc("ListQuotas")
    async def list_quotas(self, _: pb.ListQuotasRequest, call: Call) -> pb.ListQuotasResponse:
        """Lists the quotas that the caller may see."""
        await self._member.linearize()
        is_visible = await self._visibility(call)
        limits = sorted(self._member.machine.quotas.limits.items())
        return pb.ListQuotasResponse(
            quotas=[_quota_message(*each) for each in limits if is_visible(each[0])]
        )

    @rpc("GetUsage")
    async def get_usage(self, request: pb.GetUsageRequest, call: Call) -> pb.GetUsageResponse:
        """Reports the usage that the caller may see."""
        only = _subject(request.subject) if request.HasField("subject") else None
        await self._member.linearize()
        is_visible, quotas = await self._visibility(call), self._member.machine.quotas.limits

        def is_wanted(subject: Subject) -> bool:
            is_uncounted = subject.kind == SubjectKind.NAMESPACE and subject not in quotas
            is_skipped = is_uncounted and request.skip_namespaces_without_quota
            return only in (None, subject) and not is_skipped and is_visible(subject)

        user = "" if call.principal is None else call.principal.user
        async with self._reporting.setdefault(user, asyncio.Lock()):
            rows, missing = await self._registry.usage.rows(is_wanted, only)
        if only is not None and not rows:
            raise self._not_reported(only, call)
        return pb.GetUsageResponse(usage=map(_usage_message, rows), missing_members=missing)

    async def _visibility(self, call: Call) -> Callable[[Subject], bool]:
        principal = self._interceptors.principal_of(call)
        await self._interceptors.require_valid_user(principal)
        return partial(may_see, principal, self._member.users.permissions(principal))

    def _not_reported(self, subject: Subject, call: Call) -> EtcdError:
        principal = self._interceptors.principal_of(call)
        permissions = self._member.users.permissions(principal)
        if permissions is not None and not may_see(principal, permissions, subject):
            return permissions.admin_denial()
        reason = "has no quota" if subject.kind == SubjectKind.PREFIX else "does not exist"
        return EtcdError(Code.NOT_FOUND, f"kvstore: {subject} {reason}")


def _subject(message: pb.Subject) -> Subject:
    return checked_subject(message.kind, message.name)


def _limit_changes(message: pb.Limits) -> list[int | None]:
    return [getattr(message, name) if message.HasField(name) else None for name in LIMIT_NAMES]


def _quota_message(subject: Subject, limits: Limits) -> pb.Quota:
    values = {name: it for name, it in zip(LIMIT_NAMES, limits, strict=True) if it != UNLIMITED}
    kind = pb.Subject.Kind.Name(subject.kind)
    return pb.Quota(subject=pb.Subject(kind=kind, name=subject.name), limits=pb.Limits(**values))


def _usage_message(row: UsageRow) -> pb.Usage:
    quota = _quota_message(row.subject, row.limits)
    return pb.Usage(
        subject=quota.subject,
        limits=quota.limits,
        bytes=row.stored.size_bytes,
        keys=row.stored.keys,
        instances=row.stored.instances,
        is_counting=row.stored.counted_to is not None,
        leases=row.leases,
        unused_leases=row.unused_leases,
        watches=row.watches,
        rate=row.requests_per_s,
        member_watches=row.member_watches,
        member_rate=row.member_requests_per_s,
        delayed=row.delayed,
        rejected=row.rejected,
    )
