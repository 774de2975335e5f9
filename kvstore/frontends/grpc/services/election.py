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
    EMPTY_KEY,
    Code,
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
        store = AsyncKV(self._member, call)
        lease = await store.session(request.lease)
        position = await queue.enqueue(store, request.name, lease, request.value)
        await position.wait_until_owner(self._interceptors.monitor)
        leader = pb.LeaderKey(
            name=request.name, key=position.key, rev=position.revision, lease=lease
        )
        return pb.CampaignResponse(header=position.header, leader=leader)

    @rpc("Proclaim")
    async def proclaim(self, request: pb.ProclaimRequest, call: Call) -> pb.ProclaimResponse:
        """Updates the leader's value. Fails if the caller is no longer the leader."""
        leader = _leader_key(request)
        is_leader = queue.created_at(leader.key, leader.rev)
        put = put_op(leader.key, request.value, leader.lease, ignore_lease=not leader.lease)
        txn = rpc_pb2.TxnRequest(compare=[is_leader], success=[put])
        response = await AsyncKV(self._member, call).store(txn)
        if not response.succeeded:
            raise ELECTION_NOT_LEADER
        return pb.ProclaimResponse(header=response.header)

    @rpc("Leader")
    async def leader(self, request: pb.LeaderRequest, call: Call) -> pb.LeaderResponse:
        """Returns the current leader's key and value."""
        response = await AsyncKV(self._member, call).range(queue.oldest(request.name + b"/"))
        if not response.kvs:
            raise ELECTION_NO_LEADER
        return pb.LeaderResponse(header=response.header, kv=response.kvs[0])

    @rpc("Observe")
    async def observe(self, request: pb.LeaderRequest, call: Call) -> AsyncIterator[bytes]:
        """Streams the current leader, then each new value and each new leader. Sends nothing while
        there is no leader."""
        store, monitor = AsyncKV(self._member, call), self._interceptors.monitor
        while True:
            try:
                leaders = _leader_values(store, request.name + b"/")
                async with aclosing(until_lost(leaders, monitor)) as values:
                    async for response in values:
                        yield response
                        del response  # An idle stream must not retain a value.
            except EtcdError as error:
                if error != COMPACTED:
                    raise
                # The watch's revision was compacted. Restart from the current leader.

    @rpc("Resign")
    async def resign(self, request: pb.ResignRequest, call: Call) -> pb.ResignResponse:
        """Gives up leadership. Does nothing if the caller is no longer the leader."""
        leader = _leader_key(request)
        response = await AsyncKV(self._member, call).txn(queue.dequeue_txn(leader.key, leader.rev))
        return pb.ResignResponse(header=response.header)


def _leader_key(request: pb.ProclaimRequest | pb.ResignRequest) -> pb.LeaderKey:
    if not request.HasField("leader"):
        raise ELECTION_LEADER_FIELD
    if not request.leader.key:
        raise EtcdError(Code.UNKNOWN, EMPTY_KEY.message)  # etcd's code for this service
    return request.leader


async def _leader_values(store: AsyncKV, prefix: bytes) -> AsyncGenerator[bytes]:
    """Yields one leader's values until its key is deleted. Waits for a leader if there is none."""
    key, revision, response = await _current_leader(store, prefix)
    yield response
    del response
    async with aclosing(store.watch(key, b"", revision + 1)) as events:
        async for header, event in events:
            if event.type == kv_pb2.Event.DELETE:
                return
            yield serialize(pb.LeaderResponse(header=header, kv=event.kv))
            del header, event


async def _current_leader(store: AsyncKV, prefix: bytes) -> tuple[bytes, int, bytes]:
    """Returns the leader's key, the revision at which it was read, and the response for it."""
    response = await store.range(queue.oldest(prefix))
    if response.kvs:
        header, leader = response.header, response.kvs[0]
        revision = header.revision
    else:
        header, leader = await _first_put(store, prefix, response.header.revision + 1)
        revision = leader.mod_revision
    return leader.key, revision, serialize(pb.LeaderResponse(header=header, kv=leader))


async def _first_put(
    store: AsyncKV, prefix: bytes, revision: int
) -> tuple[rpc_pb2.ResponseHeader, kv_pb2.KeyValue]:
    watch = store.watch(prefix, queue.prefix_end(prefix), revision)
    async with aclosing(watch) as events:
        async for header, event in events:
            if event.type == kv_pb2.Event.PUT:
                return header, event.kv
    raise ELECTION_NO_LEADER
