"""The Election service. The candidate with the oldest key under the election's name is the
leader."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

from kvstore.doors.grpc.call import Call
from kvstore.doors.grpc.encoding import encoded
from kvstore.doors.grpc.keys import Keys, putting
from kvstore.doors.grpc.service import Service, answers
from kvstore.doors.grpc.services import queue
from kvstore.errors import (
    COMPACTED,
    ELECTION_LEADER_FIELD,
    ELECTION_NO_LEADER,
    ELECTION_NOT_LEADER,
    EtcdError,
)
from kvstore.pb import kv_pb2, rpc_pb2
from kvstore.pb import v3election_pb2 as pb

__all__ = ("ElectionService",)


class ElectionService(Service):
    """Implements v3electionpb.Election."""

    path = "/v3electionpb.Election/"

    @answers("Campaign")
    async def campaign(self, request: pb.CampaignRequest, call: Call) -> pb.CampaignResponse:
        """Waits until the candidate is elected."""
        keys = Keys(self._node, call)
        lease = await keys.session(request.lease)
        key = queue.participant(request.name, lease)
        put = rpc_pb2.PutRequest(key=key, value=request.value, lease=lease)
        place = await queue.enter(keys, put)
        header = place.response.header
        leader = pb.LeaderKey(name=request.name, key=key, rev=place.revision, lease=lease)
        with place.or_leaving():
            if place.before is not None and place.before.value != request.value:
                header = await _proclaim(keys, leader, request.value)
            await queue.wait_for_turn(keys, request.name + b"/", place.revision)
        return pb.CampaignResponse(header=header, leader=leader)

    @answers("Proclaim")
    async def proclaim(self, request: pb.ProclaimRequest, call: Call) -> pb.ProclaimResponse:
        """Updates the leader's value. Fails if the caller is no longer the leader."""
        if not request.HasField("leader"):
            raise ELECTION_LEADER_FIELD
        header = await _proclaim(Keys(self._node, call), request.leader, request.value)
        return pb.ProclaimResponse(header=header)

    @answers("Leader")
    async def leader(self, request: pb.LeaderRequest, call: Call) -> pb.LeaderResponse:
        """Returns the current leader's key and value."""
        response = await Keys(self._node, call).range(queue.oldest(request.name + b"/"))
        if not response.kvs:
            raise ELECTION_NO_LEADER
        return pb.LeaderResponse(header=response.header, kv=response.kvs[0])

    @answers("Observe")
    async def observe(self, request: pb.LeaderRequest, call: Call) -> AsyncIterator[bytes]:
        """Streams the current leader, then each new value and each new leader. Sends nothing while
        there is no leader."""
        keys = Keys(self._node, call)
        while True:
            try:
                async with aclosing(_reign(keys, request.name + b"/")) as reign:
                    async for response in reign:
                        yield encoded(response)
            except EtcdError as error:
                if error != COMPACTED:
                    raise
                # The watch's revision was compacted. Restart from the current leader.

    @answers("Resign")
    async def resign(self, request: pb.ResignRequest, call: Call) -> pb.ResignResponse:
        """Gives up leadership. Does nothing if the caller is no longer the leader."""
        if not request.HasField("leader"):
            raise ELECTION_LEADER_FIELD
        leaving = queue.leaving(request.leader.key, request.leader.rev)
        response = await Keys(self._node, call).txn(leaving)
        return pb.ResignResponse(header=response.header)


async def _proclaim(keys: Keys, leader: pb.LeaderKey, value: bytes) -> rpc_pb2.ResponseHeader:
    leads = queue.created_at(leader.key, leader.rev)
    put = putting(leader.key, value, lease=leader.lease)
    response = await keys.txn(rpc_pb2.TxnRequest(compare=[leads], success=[put]))
    if not response.succeeded:
        raise ELECTION_NOT_LEADER
    return response.header


async def _reign(keys: Keys, prefix: bytes) -> AsyncGenerator[pb.LeaderResponse, None]:
    """Yields one leader's values until its key is deleted. Waits for a leader if there is none."""
    found = await keys.range(queue.oldest(prefix))
    if found.kvs:
        header, leader = found.header, found.kvs[0]
        seen = header.revision
    else:
        header, leader = await _first_put(keys, prefix, found.header.revision + 1)
        seen = leader.mod_revision
    yield pb.LeaderResponse(header=header, kv=leader)
    async with aclosing(keys.watch(leader.key, b"", seen + 1)) as events:
        async for header, event in events:
            if event.type == kv_pb2.Event.DELETE:
                return
            yield pb.LeaderResponse(header=header, kv=event.kv)


async def _first_put(
    keys: Keys, prefix: bytes, revision: int
) -> tuple[rpc_pb2.ResponseHeader, kv_pb2.KeyValue]:
    watch = keys.watch(prefix, queue.prefix_end(prefix), revision)
    async with aclosing(watch) as events:
        async for header, event in events:
            if event.type == kv_pb2.Event.PUT:
                return header, event.kv
    raise ELECTION_NO_LEADER
