"""The Lock service: a fair lock, held by the owner of the oldest key under the lock's name."""

from __future__ import annotations

from kvstore.errors import EtcdError
from kvstore.frontends.grpc import validation
from kvstore.frontends.grpc.call import Call, MethodTable
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.keys import AsyncKV
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.frontends.grpc.services import queue
from kvstore.pb import rpc_pb2
from kvstore.pb import v3lock_pb2 as pb
from kvstore.store.member.member import CommandKind
from kvstore.store.member.results import Response


class LockService(GrpcService):
    """Implements v3lockpb.Lock."""

    path = "/v3lockpb.Lock/"

    def register(self, table: MethodTable) -> None:
        super().register(table)
        self._interceptors.unary(table, self.path + "Unlock", self.unlock)

    @rpc("Lock")
    async def lock(self, request: pb.LockRequest, call: Call) -> pb.LockResponse:
        """Waits until the caller holds the lock. Returns immediately if its lease already holds
        it."""
        store = AsyncKV(self._member, call)
        lease_id = await store.session(request.lease)
        position = await queue.enqueue(store, request.name, lease_id)
        header = await position.wait_until_owner(self._interceptors.monitor)
        return pb.LockResponse(header=header, key=position.key)

    def unlock(self, call: Call) -> None:
        """Deletes the lock key without checking ownership. A missing key is not an error."""
        member = self._member
        request = validation.parse(pb.UnlockRequest, call.payload)
        delete = rpc_pb2.DeleteRangeRequest(key=request.key)
        validation.check_delete(delete)

        def done(result: Response | None, error: EtcdError | None) -> None:
            if result is not None:
                call.reply(member.header(result.revision))
            elif error is not None:
                call.fail(error)

        member.write(CommandKind.DELETE_RANGE, serialize(delete), done, call.principal)
