"""Starts a new history after a recovery that may have lost writes which clients have seen.

`snapshot restore` changes the state directly. --force-new-cluster keeps the member's log and
snapshots, so it makes the same changes with log entries.
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.statemachine import StateMachine
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import INCARNATIONS, KNOWN, features_payload
from kvstore.store.statemachine.incarnation import new_history_payload
from kvstore.store.statemachine.jobs import run
from kvstore.store.statemachine.write_txn import Lease


def ending_leases(machine: StateMachine, keeps_lease: Callable[[KeyValue], bool]) -> list[Lease]:
    """Returns the leases that a new history ends."""
    with machine.view() as view:

        def continues(lease: Lease) -> bool:
            keys = run(view.lease_keys(lease.id))
            pairs = (KeyValue.FromString(view.previous(key, view.revision) or b"") for key in keys)
            return bool(keys) and all(map(keeps_lease, pairs))

        return [lease for lease in machine.leases.values() if not continues(lease)]


def new_history_commands(
    machine: StateMachine, keeps_lease: Callable[[KeyValue], bool], time_us: int
) -> list[tuple[CommandKind, bytes]]:
    """Returns the kinds and payloads of the commands that start a new history.

    No other member is queried for the feature, so they must all be removed in the same write.
    """
    feature = features_payload({INCARNATIONS: KNOWN[INCARNATIONS]}, sorted(machine.members))
    ending = sorted(lease.id for lease in ending_leases(machine, keeps_lease))
    return [
        (CommandKind.FEATURES, feature),
        (CommandKind.NEW_HISTORY, new_history_payload(time_us, ending)),
    ]
