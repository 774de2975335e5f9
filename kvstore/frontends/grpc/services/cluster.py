"""The Cluster service: membership management."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.frontends.grpc import validation
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.member.results import MemberRecord


def _message(member: MemberRecord) -> pb.Member:
    return pb.Member(
        ID=member.id,
        name=member.name,
        peerURLs=member.peer_urls,
        clientURLs=member.client_urls,
        isLearner=member.is_learner,
    )


def _messages(members: Sequence[MemberRecord]) -> list[pb.Member]:
    return [_message(member) for member in sorted(members, key=lambda member: member.id)]


class ClusterService(GrpcService):
    """Implements etcdserverpb.Cluster."""

    path = "/etcdserverpb.Cluster/"

    def _header(self) -> bytes:
        return self._member.header(0)  # as in etcd, these responses have no revision

    @rpc("MemberAdd")
    async def add(self, request: pb.MemberAddRequest, call: Call) -> pb.MemberAddResponse:
        """Adds a member that has not started yet, as a voter or as a learner."""
        urls = validation.check_peer_urls(request.peerURLs)
        call.principal = self._interceptors.principal_of(call)
        await self._interceptors.require_admin(call.principal)
        member, members = await self._member.cluster.add(urls, request.isLearner, call.principal)
        return pb.MemberAddResponse(member=_message(member), members=_messages(members))

    @rpc("MemberRemove")
    async def remove(self, request: pb.MemberRemoveRequest, call: Call) -> pb.MemberRemoveResponse:
        """Removes a member. Its ID is never reused."""
        members = await self._member.cluster.remove(request.ID, call.principal)
        return pb.MemberRemoveResponse(members=_messages(members))

    @rpc("MemberUpdate")
    async def update(self, request: pb.MemberUpdateRequest, call: Call) -> pb.MemberUpdateResponse:
        """Replaces a member's peer URLs. As in etcd, they are not validated."""
        members = await self._member.cluster.update(request.ID, request.peerURLs, call.principal)
        return pb.MemberUpdateResponse(members=_messages(members))

    @rpc("MemberList")
    async def list(self, request: pb.MemberListRequest, call: Call) -> pb.MemberListResponse:
        """Returns the members, from this member's local view unless the request is linearizable."""
        members = await self._member.cluster.members(request.linearizable)
        self._interceptors.require_user(call.principal)
        return pb.MemberListResponse(members=_messages(members))

    @rpc("MemberPromote")
    async def promote(
        self, request: pb.MemberPromoteRequest, call: Call
    ) -> pb.MemberPromoteResponse:
        """Promotes a learner that has caught up to a voting member."""
        members = await self._member.cluster.promote(request.ID, call.principal)
        return pb.MemberPromoteResponse(members=_messages(members))
