"""RESERVE_BATCH is exempt from the NOSPACE alarm only, and only once its feature is enabled."""

from __future__ import annotations

from kvstore.errors import CORRUPT
from kvstore.pb import rpc_pb2
from kvstore.store.statemachine import (
    ANY_REVISION,
    BatchAction,
    BatchFailure,
    BatchItem,
    MemberRecord,
)
from kvstore.store.statemachine.command import CommandKind, batch_payload, read_outcomes
from kvstore.store.statemachine.features import HEALTH_RESERVE, KNOWN, features_payload
from kvstore.store.storage.store import Store
from tests.unit.store.statemachine.kit import Bench


def test_reserve_batch_bypasses_only_nospace_and_needs_feature(store: Store) -> None:
    bench = Bench(store)
    bench.machine.bootstrap([MemberRecord(1)], index=1, term=1)
    put = batch_payload(0, 0, [BatchItem(b"k", ANY_REVISION, BatchAction.PUT_KEEP, b"v")])

    def activate(alarm: rpc_pb2.AlarmType) -> None:
        request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=1, alarm=alarm
        )
        bench.apply(request.SerializeToString(), CommandKind.ALARM)

    def failure(kind: CommandKind) -> BatchFailure:
        return read_outcomes(bench.apply(put, kind).body)[0].failure

    activate(rpc_pb2.NOSPACE)
    assert failure(CommandKind.RESERVE_BATCH) is BatchFailure.NO_SPACE
    feature = {HEALTH_RESERVE: KNOWN[HEALTH_RESERVE]}
    bench.apply(features_payload(feature, [1]), CommandKind.FEATURES)
    assert failure(CommandKind.RESERVE_BATCH) is BatchFailure.NONE
    assert failure(CommandKind.BATCH) is BatchFailure.NO_SPACE
    activate(rpc_pb2.CORRUPT)
    assert bench.apply(put, CommandKind.RESERVE_BATCH).error == CORRUPT
