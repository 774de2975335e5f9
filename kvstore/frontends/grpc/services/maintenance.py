"""The Maintenance service: status, alarms, hashes, snapshots and leadership transfer."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator

from kvstore.errors import Code, EtcdError
from kvstore.frontends.grpc import limits
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.encoding import prefix, serialize
from kvstore.frontends.grpc.service import GrpcService, rpc
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.member.member import CommandKind

_MOVE_LEADER_BASE_S = 5.0


class MaintenanceService(GrpcService):
    """Implements etcdserverpb.Maintenance."""

    path = "/etcdserverpb.Maintenance/"

    def _header(self) -> bytes:
        return self._member.header(self._member.revision)

    @rpc("Alarm")
    async def alarm(self, request: pb.AlarmRequest, call: Call) -> pb.AlarmResponse | bytes:
        """Lists the cluster's alarms (GET), or activates or deactivates one through the Raft
        log."""
        if request.action != pb.AlarmRequest.GET:
            done = await self._member.write_async(
                CommandKind.ALARM, serialize(request), call.principal
            )
            return self._member.header(done.revision) + done.body
        await self._member.linearize()
        self._interceptors.require_user(call.principal)
        response = pb.AlarmResponse()
        for member_id, alarm in self._member.status.alarms():
            if request.alarm in (pb.NONE, alarm):
                response.alarms.add(memberID=member_id, alarm=alarm)
        return response

    @rpc("Status", learner=True)
    async def status(self, _request: pb.StatusRequest, _call: Call) -> pb.StatusResponse:
        """Returns this member's view of the cluster. Works without a leader and on learners."""
        status = self._member.status.endpoint()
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

    @rpc("Defragment")
    async def defragment(self, _request: pb.DefragmentRequest, _call: Call) -> bytes:
        """Defragments this member's store. The response is empty and has no header."""
        await self._member.maintenance.defragment()
        return b""

    @rpc("Hash")
    async def hash(self, _request: pb.HashRequest, _call: Call) -> pb.HashResponse:
        """Returns a hash of the entire store. Intended for testing."""
        return pb.HashResponse(hash=await self._member.maintenance.hashes.of_state())

    @rpc("HashKV")
    async def hash_kv(self, request: pb.HashKVRequest, _call: Call) -> pb.HashKVResponse:
        """Returns a hash of the key history up to a revision, which is the same on every member."""
        result = await self._member.maintenance.hashes.at(request.revision)
        return pb.HashKVResponse(
            hash=result.hash,
            compact_revision=result.compact_revision,
            hash_revision=result.hash_revision,
        )

    @rpc("Snapshot", learner=True)
    async def snapshot(self, _request: pb.SnapshotRequest, call: Call) -> AsyncIterator[bytes]:
        """Streams a snapshot in sector-aligned chunks, followed by its SHA-256 digest.

        The first and the last message include a warning if the snapshot may be stale.
        """
        warnings: list[str] = []
        version = self._member.status.endpoint().storage_version
        digest = hashlib.sha256()
        version_field = serialize(pb.SnapshotResponse(version=version))
        chunk = limits.SNAPSHOT_CHUNK_BYTES

        def pack(data: memoryview, remaining: int) -> list[bytes]:
            digest.update(data)
            left = remaining + len(data)
            messages = []
            for start in range(0, len(data), chunk):
                blob = data[start : start + chunk]
                left -= len(blob)
                head = serialize(pb.SnapshotResponse(remaining_bytes=left))
                messages.append(b"".join((head, prefix(3, len(blob)), blob, version_field)))
            return messages

        is_first = True
        async for message in self._member.maintenance.backups.messages(
            chunk, pack, warnings.append
        ):
            if is_first:  # the backup has caught up, perhaps with the cluster's first user
                self._member.users.permit_admin(call.principal)
                is_first = False
                if warnings:  # Concatenated messages are merged.
                    yield message + serialize(pb.SnapshotResponse(warning="; ".join(warnings)))
                    continue
            yield message
        warning = "; ".join(warnings)
        yield serialize(pb.SnapshotResponse(blob=digest.digest(), version=version, warning=warning))

    @rpc("MoveLeader")
    async def move_leader(self, request: pb.MoveLeaderRequest, call: Call) -> bytes:
        """Transfers leadership and waits until the target is the leader. Must be called on the
        leader."""
        timeout_s = _MOVE_LEADER_BASE_S + 2 * self._member.config.election_ms / 1000
        if call.deadline is not None:
            timeout_s = min(timeout_s, call.deadline)
        await self._member.cluster.move_leader(request.targetID, timeout_s, call.principal)
        return b""

    @rpc("Downgrade")
    async def downgrade(self, _request: pb.DowngradeRequest, _call: Call) -> bytes:
        """Fails with UNIMPLEMENTED, because there is no older storage format to downgrade to."""
        raise EtcdError(Code.UNIMPLEMENTED, "kvstore: downgrade is not supported")
