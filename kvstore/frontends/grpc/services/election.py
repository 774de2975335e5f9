"""The Election service. The candidate with the oldest key under the election's name is the
leader."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

from kvstore.errors import (
    COMPACTED,
    ELECTION_LEADER_FIELD,
    ELECTION_NO_LEADER,
    ELECTION_NOT_LEADER,
    EtcdError,
)
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.keys import AsyncKV, put_op
from kvstore.frontends.grpc.leadership import until_lost
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.frontends.grpc.services import queue
from kvstore.pb import kv_pb2, rpc_pb2
from kvstore.pb import v3election_pb2 as pb


class ElectionService(GrpcService):
    """Implements v3electionpb.Election."""

    path = "/v3electionpb.Election/"

    @rpc("Campaign")
    async def campaign(self, request: pb.CampaignRequest, call: Call) -> pb.CampaignResponse:
        """Waits until the candidate is elected. Fails if its key was deleted meanwhile."""
        store = AsyncKV(self._node, call)
        lease = await store.session(request.lease)
        key = queue.participant(request.name, lease)
        put = rpc_pb2.PutRequest(key=key, value=request.value, lease=lease)
        position = await queue.enqueue(store, put)
        leader = pb.LeaderKey(name=request.name, key=key, rev=position.revision, lease=lease)
        with position.dequeue_on_error():
            await position.wait_until_owner(request.name + b"/", self._interceptors.monitor)
        return pb.CampaignResponse(header=position.response.header, leader=leader)

    @rpc("Proclaim")
    async def proclaim(self, request: pb.ProclaimRequest, call: Call) -> pb.ProclaimResponse:
        """Updates the leader's value. Fails if the caller is no longer the leader."""
        if not request.HasField("leader"):
            raise ELECTION_LEADER_FIELD
        is_leader = queue.created_at(request.leader.key, request.leader.rev)
        put = put_op(request.leader.key, request.value, lease=request.leader.lease)
        txn = rpc_pb2.TxnRequest(compare=[is_leader], success=[put])
        response = await AsyncKV(self._node, call).txn(txn)
        if not response.succeeded:
            raise ELECTION_NOT_LEADER
        return pb.ProclaimResponse(header=response.header)

    @rpc("Leader")
    async def leader(self, request: pb.LeaderRequest, call: Call) -> pb.LeaderResponse:
        """Returns the current leader's key and value."""
        response = await AsyncKV(self._node, call).range(queue.oldest(request.name + b"/"))
        if not response.kvs:
            raise ELECTION_NO_LEADER
        return pb.LeaderResponse(header=response.header, kv=response.kvs[0])

    @rpc("Observe")
    async def observe(self, request: pb.LeaderRequest, call: Call) -> AsyncIterator[bytes]:
        """Streams the current leader, then each new value and each new leader. Sends nothing while
        there is no leader."""
        store, monitor = AsyncKV(self._node, call), self._interceptors.monitor
        while True:
            try:
                leaders = _leader_values(store, request.name + b"/")
                async with aclosing(until_lost(leaders, monitor)) as values:
                    async for response in values:
                        yield serialize(response)
            except EtcdError as error:
                if error != COMPACTED:
                    raise
                # The watch's revision was compacted. Restart from the current leader.

    @rpc("Resign")
    async def resign(self, request: pb.ResignRequest, call: Call) -> pb.ResignResponse:
        """Gives up leadership. Does nothing if the caller is no longer the leader."""
        if not request.HasField("leader"):
            raise ELECTION_LEADER_FIELD
        resign_txn = queue.dequeue_txn(request.leader.key, request.leader.rev)
        response = await AsyncKV(self._node, call).txn(resign_txn)
        return pb.ResignResponse(header=response.header)


async def _leader_values(store: AsyncKV, prefix: bytes) -> AsyncGenerator[pb.LeaderResponse, None]:
    """Yields one leader's values until its key is deleted. Waits for a leader if there is none."""
    response = await store.range(queue.oldest(prefix))
    if response.kvs:
        header, leader = response.header, response.kvs[0]
        last_revision = header.revision
    else:
        header, leader = await _first_put(store, prefix, response.header.revision + 1)
        last_revision = leader.mod_revision
    yield pb.LeaderResponse(header=header, kv=leader)
    async with aclosing(store.watch(leader.key, b"", last_revision + 1)) as events:
        async for header, event in events:
            if event.type == kv_pb2.Event.DELETE:
                return
            yield pb.LeaderResponse(header=header, kv=event.kv)


async def _first_put(
    store: AsyncKV, prefix: bytes, revision: int
) -> tuple[rpc_pb2.ResponseHeader, kv_pb2.KeyValue]:
    watch = store.watch(prefix, queue.prefix_end(prefix), revision)
    async with aclosing(watch) as events:
        async for header, event in events:
            if event.type == kv_pb2.Event.PUT:
                return header, event.kv
    raise ELECTION_NO_LEADER
