"""Alarms, which are activated and cleared through the log and restrict later entries.

NOSPACE rejects everything that may add data: puts, transactions that can put, lease grants, and the
puts in a batch. CORRUPT rejects compactions and all changes to keys and leases. An alarm can always
be cleared. A RESERVE_BATCH is exempt from NOSPACE (see `kvstore.registry.health.reserve`).

An alarm that a member has raised as `automatic` may be cleared in the same way. Any other alarm
needs an operator, as does an automatic one that an operator has activated too.
"""

from __future__ import annotations

from kvstore import errors
from kvstore.base.protobuf_wire import bytes_field, int_field
from kvstore.errors import EtcdError
from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmType
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import SPACE_MANAGEMENT
from kvstore.store.statemachine.tables import ALARMS, member_id
from kvstore.store.statemachine.write_txn import PendingState
from kvstore.store.storage.store import ReadTxn

_ALARMS_FIELD = 2
_MEMBER_FIELD = 1
_TYPE_FIELD = 2
_ID_BYTES = 8
_AUTOMATIC = int_field(1000, 1)
"""A flag in a field number that AlarmRequest does not define, and the record of such an alarm."""

_REJECTED_BY_CORRUPT = frozenset(
    (
        CommandKind.PUT,
        CommandKind.DELETE_RANGE,
        CommandKind.TXN,
        CommandKind.COMPACT,
        CommandKind.RAISE_REVISION,
        CommandKind.LEASE_GRANT,
        CommandKind.LEASE_REVOKE,
        CommandKind.LEASE_EXPIRE,
        CommandKind.BATCH,
        CommandKind.RESERVE_BATCH,
        CommandKind.ZNODES,
    )
)
_REJECTED_BY_NOSPACE = frozenset((CommandKind.PUT, CommandKind.LEASE_GRANT))


def load_alarms(txn: ReadTxn) -> frozenset[tuple[int, int]]:
    """Returns the stored alarms as (member ID, type)."""
    return frozenset(
        (int.from_bytes(key[:_ID_BYTES]), int.from_bytes(key[_ID_BYTES:], signed=True))
        for key, _ in txn.scan(ALARMS)
    )


def automatic(request: AlarmRequest) -> bytes:
    """Encodes a request with a flag, which is ignored until SPACE_MANAGEMENT is enabled."""
    encoded: bytes = request.SerializeToString()
    return encoded + _AUTOMATIC


def automatic_alarms(txn: ReadTxn) -> list[int]:
    """Returns the members that have an automatic alarm."""
    return [int.from_bytes(key[:_ID_BYTES]) for key, record in txn.scan(ALARMS) if record]


def alarm_error(alarms: frozenset[tuple[int, int]], kind: int) -> EtcdError | None:
    """Returns the error with which `alarms` reject a whole command, or None."""
    types = {alarm for _, alarm in alarms}
    if AlarmType.CORRUPT in types and kind in _REJECTED_BY_CORRUPT:
        return errors.CORRUPT
    if AlarmType.NOSPACE in types and kind in _REJECTED_BY_NOSPACE:
        return errors.NO_SPACE
    return None


def change(pending: PendingState, payload: bytes) -> bytes:
    """Activates, clears or lists alarms. Returns an AlarmResponse without its header."""
    request = AlarmRequest.FromString(payload)
    is_automatic = payload.endswith(_AUTOMATIC) and SPACE_MANAGEMENT in pending.state.features
    alarms = pending.state.alarms
    alarm = (request.memberID, int(request.alarm))
    key = member_id(alarm[0]) + (alarm[1] & 0xFFFFFFFF).to_bytes(4)
    match request.action:
        case AlarmRequest.GET:
            reported = sorted(item for item in alarms if request.alarm in (AlarmType.NONE, item[1]))
        case AlarmRequest.ACTIVATE:
            reported = [alarm] if request.alarm != AlarmType.NONE else []
            if reported and not (is_automatic and alarm in alarms):
                pending.txn.put(ALARMS, key, _AUTOMATIC if is_automatic else b"")
                pending.state = pending.state._replace(alarms=alarms | {alarm})
        case AlarmRequest.DEACTIVATE:
            may_clear = not is_automatic or pending.txn.get(ALARMS, key)
            reported = [alarm] if alarm in alarms and may_clear else []
            if reported:
                pending.txn.delete(ALARMS, key)
                pending.state = pending.state._replace(alarms=alarms - {alarm})
        case _:
            reported = []
    return b"".join(
        bytes_field(_ALARMS_FIELD, int_field(_MEMBER_FIELD, number) + int_field(_TYPE_FIELD, kind))
        for number, kind in reported
    )
