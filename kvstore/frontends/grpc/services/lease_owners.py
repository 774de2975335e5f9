"""The LeaseOwners service: lists and revokes leases by their owner."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import batched
from typing import Final

from kvstore.base.result_meter import reserve_for_task
from kvstore.errors import LEASE_HAS_KEYS, LEASE_NOT_FOUND, EtcdError, detach
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.model.names import ValidationError
from kvstore.pb import quotas_pb2 as pb
from kvstore.registry.service import RegistryService
from kvstore.store.member.member import TEAMS, CommandKind, revocation_payload

_REVOCATIONS_MAX: Final = 1_000
_CONCURRENT_REVOCATIONS: Final = 100
_LEASES_PER_SLICE: Final = 1_000
_LISTED_LEASE_BYTES: Final = 128
"""The memory that a lease takes while it is being listed."""


class LeaseOwnerService(GrpcService):
    """Implements kvstore.quotas.v1.LeaseOwners."""

    path = "/kvstore.quotas.v1.LeaseOwners/"
    small_requests = ("RevokeLeasesRequest",)

    def __init__(self, registry: RegistryService, interceptors: Interceptors) -> None:
        super().__init__(registry.member, interceptors)
        self._usage = registry.usage

    @rpc("ListLeases")
    async def list_leases(self, request: pb.ListLeasesRequest, call: Call) -> bytes:
        """Lists the leases of the owners that the caller may see."""
        member = self._member
        await member.linearize()
        is_wanted = await self._owner_filter(request, call)
        await reserve_for_task(_LISTED_LEASE_BYTES * len(member.machine.leases), call.peer)
        parts = []  # Concatenated messages merge.
        for some in batched(list(member.machine.leases.values()), _LEASES_PER_SLICE, strict=False):
            leases = [each for each in some if is_wanted(each.owner)]
            unused = {each.id for each in await self._usage.unused(leases)}
            messages = [
                pb.OwnedLease(
                    ID=it.id, owner=it.owner, ttl_s=it.ttl_s, has_keys=it.id not in unused
                )
                for it in leases
                if it.id in unused or not request.only_unused
            ]
            parts.append(serialize(pb.ListLeasesResponse(leases=messages)))
            await asyncio.sleep(0)
        return b"".join(parts)

    async def _owner_filter(
        self, request: pb.ListLeasesRequest, call: Call
    ) -> Callable[[str], bool]:
        users, principal = self._member.users, self._interceptors.principal_of(call)
        await self._interceptors.require_valid_user(principal)
        permissions = users.permissions(principal)
        owner = request.owner if request.HasField("owner") else None
        if permissions is None or principal is None:
            return lambda name: owner in (None, name)
        roles = () if permissions.user is None else permissions.user.roles
        team = {principal.user, *(it for role in roles for it in users.state.users_with_role(role))}
        if owner is not None and owner not in team:
            raise permissions.admin_denial()
        return lambda name: name in team and owner in (None, name)

    @rpc("RevokeLeases")
    async def revoke_leases(
        self, request: pb.RevokeLeasesRequest, call: Call
    ) -> pb.RevokeLeasesResponse:
        """Revokes each lease with an entry of its own, which checks the caller's permissions."""
        if len(request.IDs) > _REVOCATIONS_MAX:
            raise ValidationError(
                f"cannot revoke {len(request.IDs)} leases in one request: send at most "
                f"{_REVOCATIONS_MAX}"
            )
        await self._interceptors.require_valid_user(call.principal)
        if request.only_unused and request.IDs:
            await self._member.maintenance.features.demand(TEAMS)
        revoked = 0
        for some in batched(request.IDs, _CONCURRENT_REVOCATIONS, strict=False):
            errors = await asyncio.gather(*(self._revoke(it, request, call) for it in some))
            for error in errors:
                if error is not None and error not in (LEASE_NOT_FOUND, LEASE_HAS_KEYS):
                    raise error
            revoked += errors.count(None)
        return pb.RevokeLeasesResponse(revoked=revoked)

    async def _revoke(
        self, lease_id: int, request: pb.RevokeLeasesRequest, call: Call
    ) -> EtcdError | None:
        payload = revocation_payload(lease_id, only_unused=request.only_unused)
        try:
            await self._member.write_async(
                CommandKind.LEASE_REVOKE, payload, call.principal, call.peer
            )
        except EtcdError as error:
            detach(error)
            return error
        return None
