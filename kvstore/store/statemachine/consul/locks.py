"""The effect of a lease's end on the Consul session and the locks that are attached to it.

A session's former holder may still be working, unaware that it has lost its locks. The revision
that deletes them therefore also starts their lock delay, during which nobody can acquire them.
"""

from __future__ import annotations

from typing import Final

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.statemachine.consul.records import (
    DELAYS,
    LOCKS,
    SESSIONS,
    encode_delay,
    enforced_delay_ns,
)
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import SLICE_DELETES
from kvstore.store.statemachine.tables import LEASE_KEYS, lease_id, prefix_end
from kvstore.store.statemachine.write_txn import LostLock, PendingState
from kvstore.store.storage.store import ReadTxn

RESTORED_SESSION_TTL_S: Final = 15
"""The TTL that a restore gives to a session without one, which would keep its locks forever."""


def has_session(txn: ReadTxn, lease: int) -> bool:
    """Returns whether a session is attached to a lease."""
    prefix = lease_id(lease) + SESSIONS
    return txn.seek(LEASE_KEYS, prefix, prefix_end(prefix)) is not None


class HeldLocks:
    """The locks on a lease that is being revoked."""

    __slots__ = ("delay_ns", "keys")

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        """The locked Consul keys."""
        self.delay_ns = 0
        """Their lock delay; 0 unless the lease has both a lock and a session."""

    def collect(self, pending: PendingState, attached: list[bytes]) -> None:
        """Reads the next keys of the lease, before they are deleted.

        They must arrive in key order, in which locks precede sessions. If a lease has several
        sessions, the last one sets the delay.
        """
        for key in attached:
            if key.startswith(LOCKS):
                self.keys.append(key[len(LOCKS) :])
            elif self.keys and key.startswith(SESSIONS):
                version = pending.newest(key)
                assert version is not None, "a key that is attached to a lease does not exist"
                session = KeyValue.FromString(pending.stored(version))
                self.delay_ns = enforced_delay_ns(session.value)

    def report_lost(self, pending: PendingState, is_stored: bool) -> None:
        """Reports the locks as lost in the pending revision, so that members start their timers."""
        revision = pending.revision + 1
        pending.lost_locks += [
            LostLock(key, revision, self.delay_ns, is_stored) for key in self.keys
        ]

    def store_delays(self, pending: PendingState, lease: int) -> Job[None]:
        """Stores the delay of each lock, attached to `lease`."""
        value = encode_delay(self.delay_ns)
        for at, key in enumerate(self.keys, 1):
            pending.put(DELAYS + key, value, lease, pending.newest(DELAYS + key))
            if at % SLICE_DELETES == 0:
                yield
