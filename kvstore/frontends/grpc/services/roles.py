"""The Roles service: grants of whole namespaces."""

from __future__ import annotations

import msgpack

from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.member_barrier import MemberBarrier
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.model.names import check_label
from kvstore.pb import roles_pb2 as pb
from kvstore.store.member.member import Member
from kvstore.store.member.users import DATA_ROOT, AuthChange


class RoleService(GrpcService):
    """Implements kvstore.auth.v1.Roles."""

    path = "/kvstore.auth.v1.Roles/"

    def __init__(
        self, member: Member, interceptors: Interceptors, members: MemberBarrier | None
    ) -> None:
        super().__init__(member, interceptors)
        self._members = members

    @rpc("GrantNamespace")
    async def grant_namespace(
        self, request: pb.GrantNamespaceRequest, call: Call
    ) -> pb.GrantNamespaceResponse:
        """Grants a namespace to a role, which it creates if necessary."""
        namespace = check_label(request.namespace, "namespace")
        is_new = request.role not in self._member.users.state.roles
        await self._change(
            AuthChange.ROLE_GRANT_NAMESPACE, [request.role, namespace, request.writable], call
        )
        key_prefix = DATA_ROOT + f"{namespace}/".encode()
        return pb.GrantNamespaceResponse(role_created=is_new, key_prefix=key_prefix)

    @rpc("RevokeNamespace")
    async def revoke_namespace(self, request: pb.RevokeNamespaceRequest, call: Call) -> bytes:
        """Revokes the grant of a namespace. The role's other permissions remain."""
        await self._change(
            AuthChange.ROLE_REVOKE_NAMESPACE, [request.role, request.namespace], call
        )
        return b""

    async def _change(self, change: AuthChange, fields: list[object], call: Call) -> None:
        """Like `AuthService`, waits for the other members, whose lookups omit unreadable keys."""
        users = self._member.users
        await users.change(change, msgpack.packb(fields), call.principal)
        if self._members is not None and users.state.enabled:
            await self._members.catch_up()
