"""The replicated state machine: MVCC keys, transactions, leases, members and alarms."""

import kvstore.store.storage  # noqa: F401  # checks the `raft` package before it is imported here
from kvstore.store.statemachine.apply import ApplyBatch
from kvstore.store.statemachine.auth.changes import AuthChange
from kvstore.store.statemachine.auth.permissions import ANONYMOUS, UserPermissions
from kvstore.store.statemachine.auth.principal import MEMBER, AuthMethod, Principal
from kvstore.store.statemachine.auth.state import AuthState
from kvstore.store.statemachine.change_journal import ChangeCause, JournalRecord
from kvstore.store.statemachine.command import (
    ABSENT,
    ANY_REVISION,
    BatchAction,
    BatchFailure,
    BatchItem,
    BatchOutcome,
    CommandError,
    CommandKind,
    batch_payload,
    decode,
    encode,
    expiry_payload,
    member_attributes_payload,
    read_outcomes,
)
from kvstore.store.statemachine.config import StateMachineConfig
from kvstore.store.statemachine.features import (
    LOCK_DELAYS,
    RAISE_REVISION,
    ZOOKEEPER,
    ZOOKEEPER_SECURITY,
)
from kvstore.store.statemachine.hashing import HashResult
from kvstore.store.statemachine.jobs import Job, run
from kvstore.store.statemachine.machine import StateMachine
from kvstore.store.statemachine.membership import ConfContext, MemberRecord
from kvstore.store.statemachine.meta import FormatError
from kvstore.store.statemachine.named_keys import keys_named
from kvstore.store.statemachine.quota import (
    DEFAULT_QUOTA_BYTES,
    VERSION_OVERHEAD_BYTES,
    WHEN_FULL_PERCENT,
    cost_bytes,
    records_limit_bytes,
)
from kvstore.store.statemachine.reads.ranges import RangeResult
from kvstore.store.statemachine.reads.view import StateView
from kvstore.store.statemachine.results import DELETE, PUT, ApplyResult, Change, Login
from kvstore.store.statemachine.tables import prefix_end
from kvstore.store.statemachine.write_txn import Lease, LostLock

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
    "CommandError",
    "CommandKind",
    "ConfContext",
    "FormatError",
    "HashResult",
    "Job",
    "JournalRecord",
    "Lease",
    "Login",
    "StateMachine",
    "StateMachineConfig",
    "MemberRecord",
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
    "keys_named",
    "member_attributes_payload",
    "read_outcomes",
    "run",
    "AuthChange",
    "DEFAULT_QUOTA_BYTES",
    "LOCK_DELAYS",
    "LostLock",
    "RAISE_REVISION",
    "VERSION_OVERHEAD_BYTES",
    "WHEN_FULL_PERCENT",
    "ZOOKEEPER",
    "ZOOKEEPER_SECURITY",
    "prefix_end",
    "records_limit_bytes",
)
