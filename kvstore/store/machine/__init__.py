"""The replicated state machine: MVCC keys, transactions, leases, members and alarms."""

from kvstore.store.machine.apply import ApplyBatch
from kvstore.store.machine.auth.asker import MEMBER, Asker, Proof
from kvstore.store.machine.auth.rights import ANONYMOUS, Rights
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
from kvstore.store.machine.config import MachineConfig
from kvstore.store.machine.draft import Lease
from kvstore.store.machine.foresight import Foreseen, foresee, keys_named
from kvstore.store.machine.hashing import HashAnswer
from kvstore.store.machine.jobs import Job, run
from kvstore.store.machine.journal import Cause, JournalRecord
from kvstore.store.machine.machine import Machine
from kvstore.store.machine.membership import ConfContext, Member
from kvstore.store.machine.meta import FormatError
from kvstore.store.machine.quota import cost_bytes
from kvstore.store.machine.ranges import RangeAnswer
from kvstore.store.machine.results import DELETE, PUT, Change, Login, Result
from kvstore.store.machine.view import View

__all__ = (
    "ABSENT",
    "ANONYMOUS",
    "ANY_REVISION",
    "DELETE",
    "MEMBER",
    "PUT",
    "ApplyBatch",
    "Asker",
    "AuthState",
    "BatchAction",
    "BatchFailure",
    "BatchItem",
    "BatchOutcome",
    "Cause",
    "Change",
    "Command",
    "CommandError",
    "CommandKind",
    "ConfContext",
    "Foreseen",
    "FormatError",
    "HashAnswer",
    "Job",
    "JournalRecord",
    "Lease",
    "Login",
    "Machine",
    "MachineConfig",
    "Member",
    "Proof",
    "RangeAnswer",
    "Result",
    "Rights",
    "View",
    "batch_payload",
    "cost_bytes",
    "decode",
    "encode",
    "expiry_payload",
    "foresee",
    "keys_named",
    "member_attributes_payload",
    "read_outcomes",
    "run",
)
