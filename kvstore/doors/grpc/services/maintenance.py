"""The Maintenance service: status, alarms, hashes, snapshots and leadership transfer."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator

from kvstore.doors.grpc import limits
from kvstore.doors.grpc.call import Call
from kvstore.doors.grpc.encoding import encoded, prefix
from kvstore.doors.grpc.service import Service, answers
from kvstore.errors import Code, EtcdError
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.node.node import CommandKind

__all__ = ("MaintenanceService",)

_MOVE_LEADER_BASE_S = 5.0


class MaintenanceService(Service):
    """Implements etcdserverpb.Maintenance."""

    path = "/etcdserverpb.Maintenance/"

    def _header(self) -> bytes:
        return self._node.header(self._node.revision)

    @answers("Alarm")
    async def alarm(self, request: pb.AlarmRequest, call: Call) -> pb.AlarmResponse | bytes:
        """Lists the cluster's alarms (GET), or activates or deactivates one through the Raft
        log."""
        if request.action != pb.AlarmRequest.GET:
            done = await self._node.submit(CommandKind.ALARM, encoded(request), call.asker)
            return self._node.header(done.revision) + done.body
        await self._node.linearize()
        self._guard.identify(call.asker)
        response = pb.AlarmResponse()
        for member_id, alarm in self._node.alarms():
            if request.alarm in (pb.NONE, alarm):
                response.alarms.add(memberID=member_id, alarm=alarm)
        return response

    @answers("Status", learner=True)
    async def status(self, _request: pb.StatusRequest, _call: Call) -> pb.StatusResponse:
        """Returns this member's view of the cluster. Works without a leader and on learners."""
        status = self._node.status()
        return pb.StatusResponse(
            version=status.version,
            dbSize=status.db_size,
            dbSizeInUse=status.db_in_use,
            leader=status.leader,
            raftIndex=status.raft_index,
            raftTerm=status.raft_term,
            raftAppliedIndex=status.applied_index,
            errors=status.errors,
            isLearner=status.is_learner,
            storageVersion=status.storage_version,
            dbSizeQuota=status.quota,
            downgradeInfo=pb.DowngradeInfo(),
        )

    @answers("Defragment")
    async def defragment(self, _request: pb.DefragmentRequest, _call: Call) -> bytes:
        """Defragments this member's store. The response is empty and has no header."""
        await self._node.defragment()
        return b""

    @answers("Hash")
    async def hash(self, _request: pb.HashRequest, _call: Call) -> pb.HashResponse:
        """Returns a hash of the entire store. Intended for testing."""
        return pb.HashResponse(hash=await self._node.hash())

    @answers("HashKV")
    async def hash_kv(self, request: pb.HashKVRequest, _call: Call) -> pb.HashKVResponse:
        """Returns a hash of the key history up to a revision, which is the same on every member."""
        answer = await self._node.hash_kv(request.revision)
        return pb.HashKVResponse(
            hash=answer.hash,
            compact_revision=answer.compact_revision,
            hash_revision=answer.hash_revision,
        )

    @answers("Snapshot", learner=True)
    async def snapshot(self, _request: pb.SnapshotRequest, _call: Call) -> AsyncIterator[bytes]:
        """Streams a snapshot in sector-aligned chunks, followed by its SHA-256 digest.

        The last message includes a warning if the snapshot may be stale.
        """
        warnings: list[str] = []
        version = self._node.status().storage_version
        digest = hashlib.sha256()
        version_field = encoded(pb.SnapshotResponse(version=version))
        chunk = limits.SNAPSHOT_CHUNK_BYTES

        def pack(piece: memoryview, remaining: int) -> list[bytes]:
            digest.update(piece)
            left = remaining + len(piece)
            messages = []
            for start in range(0, len(piece), chunk):
                blob = piece[start : start + chunk]
                left -= len(blob)
                head = encoded(pb.SnapshotResponse(remaining_bytes=left))
                messages.append(b"".join((head, prefix(3, len(blob)), blob, version_field)))
            return messages

        async for message in self._node.backup(chunk, pack, warnings.append):
            yield message
        warning = "; ".join(warnings)
        yield encoded(pb.SnapshotResponse(blob=digest.digest(), version=version, warning=warning))

    @answers("MoveLeader")
    async def move_leader(self, request: pb.MoveLeaderRequest, call: Call) -> bytes:
        """Transfers leadership and waits until the target is the leader. Must be called on the
        leader."""
        timeout_s = _MOVE_LEADER_BASE_S + 2 * self._node.config.election_ms / 1000
        if call.deadline is not None:
            timeout_s = min(timeout_s, call.deadline)
        await self._node.move_leader(request.targetID, timeout_s)
        return b""

    @answers("Downgrade")
    async def downgrade(self, _request: pb.DowngradeRequest, _call: Call) -> bytes:
        """Fails with UNIMPLEMENTED, because there is no older storage format to downgrade to."""
        raise EtcdError(Code.UNIMPLEMENTED, "kvstore: downgrade is not supported")
