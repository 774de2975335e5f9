"""The replicated state machine: MVCC keys, transactions, leases, members and alarms."""

from kvstore.store.machine.apply import ApplyBatch
from kvstore.store.machine.auth.asker import MEMBER, AuthMethod, Principal
from kvstore.store.machine.auth.rights import ANONYMOUS, UserPermissions
from kvstore.store.machine.auth.state import AuthState
from kvstore.store.machine.command import (
    ABSENT,
    ANY_REVISION,
    BatchAction,
    BatchFailure,
    BatchItem,
    BatchOutcome,
    Command,
    CommandError,
    CommandKind,
    batch_payload,
    decode,
    encode,
    expiry_payload,
    member_attributes_payload,
    read_outcomes,
)
from kvstore.store.machine.config import StateMachineConfig
from kvstore.store.machine.draft import Lease
from kvstore.store.machine.foresight import Prediction, keys_named, predict
from kvstore.store.machine.hashing import HashResult
from kvstore.store.machine.jobs import Job, run
from kvstore.store.machine.journal import ChangeCause, JournalRecord
from kvstore.store.machine.machine import StateMachine
from kvstore.store.machine.membership import ConfContext, Member
from kvstore.store.machine.meta import FormatError
from kvstore.store.machine.quota import cost_bytes
from kvstore.store.machine.ranges import RangeResult
from kvstore.store.machine.results import DELETE, PUT, ApplyResult, Change, Login
from kvstore.store.machine.view import StateView

__all__ = (
    "ABSENT",
    "ANONYMOUS",
    "ANY_REVISION",
    "DELETE",
    "MEMBER",
    "PUT",
    "ApplyBatch",
    "Principal",
    "AuthState",
    "BatchAction",
    "BatchFailure",
    "BatchItem",
    "BatchOutcome",
    "ChangeCause",
    "Change",
    "Command",
    "CommandError",
    "CommandKind",
    "ConfContext",
    "Prediction",
    "FormatError",
    "HashResult",
    "Job",
    "JournalRecord",
    "Lease",
    "Login",
    "StateMachine",
    "StateMachineConfig",
    "Member",
    "AuthMethod",
    "RangeResult",
    "ApplyResult",
    "UserPermissions",
    "StateView",
    "batch_payload",
    "cost_bytes",
    "decode",
    "encode",
    "expiry_payload",
    "predict",
    "keys_named",
    "member_attributes_payload",
    "read_outcomes",
    "run",
)
