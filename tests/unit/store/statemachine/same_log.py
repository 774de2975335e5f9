"""Generates a log with every kind of entry and hashes the resulting state.

    python -m tests.unit.store.statemachine.same_log        prints the hash of the state

It uses only `random()`, whose output is the same in every Python version.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

from kvstore.pb import rpc_pb2 as pb
from kvstore.store.statemachine import (
    ANY_REVISION,
    MEMBER,
    AuthMethod,
    BatchAction,
    BatchItem,
    CommandKind,
    ConfContext,
    MemberRecord,
    Principal,
    StateMachine,
    batch_payload,
    encode,
    expiry_payload,
    member_attributes_payload,
    run,
)
from kvstore.store.statemachine.auth.changes import AuthChange, change_payload
from kvstore.store.statemachine.batch import with_final_ttls
from kvstore.store.statemachine.command import encode_as, login_payload
from kvstore.store.statemachine.features import AUTH, KNOWN, features_payload
from kvstore.store.statemachine.leases import with_final_ttl
from raft.types import ConfChange, ConfChangeKind, Entry, EntryKind
from tests.support.memory_store import MemoryStore

__all__ = ("ENTRIES", "FIRST_FORM", "MIXED", "SEED", "Log", "hashed")

ENTRIES = 600
SEED = 5
FIRST_FORM = 0
"""Makes `Log` omit the final-TTL flags, as early versions did."""
MIXED = (2, 9, 15)
"""The minimum TTLs of members with different election timeouts."""

KEYS = (b"a", b"a\0", b"ab", b"b\xff", b"/kvstore/services/x/1", b"/kvstore/services/y", b"\xff")
ENDS = (b"", b"", b"", b"\0", b"b", b"/kvstore/services0")
LEASES = (11, 12, 13, -14)
VALUES = (b"", b"1", b"two", b"\0\xff" * 40)
USERS = ("root", "ann", "bo\u0130")
HASH = "JDJiJDA0JA=="


class Log:
    """A random log starting at index 1. `shortest_s` lists the proposers' minimum lease TTLs."""

    def __init__(self, seed: int, *shortest_s: int) -> None:
        self._random = random.Random(seed).random
        self._shortest_s = shortest_s
        self._time_ms = 1_700_000_000_000
        self.entries: list[Entry] = []
        self._add(CommandKind.CLUSTER_VERSION, b"3.6.0")
        self._add(CommandKind.FEATURES, features_payload({AUTH: KNOWN[AUTH]}, []))
        while len(self.entries) < ENTRIES:
            getattr(self, f"_{self._pick(_KINDS)}")()

    def _pick[T](self, choice: Sequence[T]) -> T:
        return choice[int(self._random() * len(choice))]

    def _chance(self, part: float) -> bool:
        return self._random() < part

    def _below(self, number: int) -> int:
        return int(self._random() * number)

    def _add(self, kind: int, payload: Any, principal: Principal | None = MEMBER) -> None:
        number = len(self.entries) + 1
        data = payload if isinstance(payload, bytes) else payload.SerializeToString()
        data = encode(kind, number, data) if principal is None else encode_as(
            principal.packed, kind, number, data
        )  # fmt: skip
        self.entries.append(Entry(number, 1 + number // 200, EntryKind.NORMAL, data))

    def _add_as_random_user(self, kind: int, payload: Any) -> None:
        user = Principal(
            self._pick((AuthMethod.CERTIFICATE, AuthMethod.LOGIN)), self._pick(USERS), 50
        )
        self._add(kind, payload, self._pick((MEMBER, MEMBER, user, None)))

    def _put_request(self) -> pb.PutRequest:
        leased = self._chance(0.4)
        return pb.PutRequest(
            key=self._pick(KEYS),
            value=self._pick(VALUES),
            lease=self._pick(LEASES) if leased else 0,
            ignore_lease=not leased and self._chance(0.1),
            prev_kv=self._chance(0.5),
        )

    def _op(self, depth: int) -> pb.RequestOp:
        kind = self._below(4 if depth else 3)
        key, end = self._pick(KEYS), self._pick(ENDS)
        if kind == 0:
            return pb.RequestOp(request_put=self._put_request())
        if kind == 1:
            delete = pb.DeleteRangeRequest(key=key, range_end=end, prev_kv=self._chance(0.5))
            return pb.RequestOp(request_delete_range=delete)
        if kind == 2:
            found = pb.RangeRequest(key=key, range_end=end, revision=self._pick((0, 0, 0, 9, 999)))
            return pb.RequestOp(request_range=found)
        return pb.RequestOp(request_txn=self._txn_request(depth - 1))

    def _txn_request(self, depth: int) -> pb.TxnRequest:
        compare = pb.Compare(
            key=self._pick(KEYS), target=self._below(5), result=self._below(4),
            range_end=self._pick(ENDS), version=self._below(3),
        )  # fmt: skip
        branches = [[self._op(depth) for _ in range(self._below(3))] for _ in range(2)]
        return pb.TxnRequest(compare=[compare], success=branches[0], failure=branches[1])

    def _put(self) -> None:
        self._add_as_random_user(CommandKind.PUT, self._put_request())

    def _delete(self) -> None:
        request = pb.DeleteRangeRequest(key=self._pick(KEYS), range_end=self._pick(ENDS))
        self._add_as_random_user(CommandKind.DELETE_RANGE, request)

    def _txn(self) -> None:
        self._add_as_random_user(CommandKind.TXN, self._txn_request(2))

    def _compact(self) -> None:
        revision = 1 + len(self.entries) // 8 + self._below(12)
        self._add_as_random_user(CommandKind.COMPACT, pb.CompactionRequest(revision=revision))

    def _grant(self) -> None:
        request = pb.LeaseGrantRequest(ID=self._pick(LEASES), TTL=self._pick((-1, 0, 1, 5, 50)))
        payload = request.SerializeToString()
        if shortest_s := self._pick(self._shortest_s):
            payload = with_final_ttl(payload, shortest_s)
        self._add_as_random_user(CommandKind.LEASE_GRANT, payload)

    def _revoke(self) -> None:
        self._add_as_random_user(
            CommandKind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=self._pick(LEASES))
        )

    def _expire(self) -> None:
        self._time_ms += self._below(90_000)
        leases = [self._pick(LEASES) for _ in range(self._below(3))]
        term = 1 + (len(self.entries) + self._below(60)) // 200
        self._add(CommandKind.LEASE_EXPIRE, expiry_payload(term, leases, self._time_ms), None)

    def _checkpoint(self) -> None:
        rest = pb.LeaseCheckpoint(ID=self._pick(LEASES), remaining_TTL=self._below(9))
        request = pb.LeaseCheckpointRequest(checkpoints=[rest])
        self._add(CommandKind.LEASE_CHECKPOINT, request, None)

    def _batch(self) -> None:
        self._time_ms += self._below(9_000)
        items = [
            BatchItem(
                self._pick(KEYS), self._pick((ANY_REVISION, ANY_REVISION, 0, 7)),
                self._pick(tuple(BatchAction)), self._pick(VALUES), self._pick(LEASES),
                self._pick((0, 1, 5, 50)), self._pick(("", "why \u0130")),
            )
            for _ in range(self._below(5))
        ]  # fmt: skip
        if shortest_s := self._pick(self._shortest_s):
            items = with_final_ttls(items, shortest_s)
            payload = batch_payload(self._time_ms, 0, items, final_ttls=True)
        else:
            payload = batch_payload(self._time_ms, 0, items)
        self._add_as_random_user(CommandKind.BATCH, payload)

    def _alarm(self) -> None:
        raised = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=7, alarm=pb.NOSPACE)
        self._add(CommandKind.ALARM, raised)
        self._put()
        self._grant()
        raised.action = pb.AlarmRequest.DEACTIVATE
        self._add(CommandKind.ALARM, raised)

    def _users(self) -> None:
        name, other = self._pick(USERS), self._pick(USERS)
        key, end = self._pick(KEYS), self._pick(ENDS)
        allowed = pb.AuthRoleGrantPermissionRequest(name=other)
        allowed.perm.key, allowed.perm.range_end, allowed.perm.permType = key, end, self._below(3)
        change, request = self._pick(
            (
                (AuthChange.USER_ADD, pb.AuthUserAddRequest(name=name, hashedPassword=HASH)),
                (AuthChange.USER_ADD, pb.AuthUserAddRequest(name=name, hashedPassword=HASH)),
                (AuthChange.USER_DELETE, pb.AuthUserDeleteRequest(name=name)),
                (
                    AuthChange.USER_CHANGE_PASSWORD,
                    pb.AuthUserChangePasswordRequest(name=name, hashedPassword=HASH),
                ),
                (AuthChange.ROLE_ADD, pb.AuthRoleAddRequest(name=other)),
                (AuthChange.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=other)),
                (AuthChange.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root")),
                (AuthChange.ROLE_GRANT_PERMISSION, allowed),
                (AuthChange.ENABLE, pb.AuthEnableRequest()),
                (AuthChange.DISABLE, pb.AuthDisableRequest()),
            )
        )
        self._add(CommandKind.AUTH_CHANGE, change_payload(change, request.SerializeToString()))
        self._add(CommandKind.LOGIN, login_payload(name, bytes(32), self._below(40)), None)

    def _members(self) -> None:
        number = 1 + self._below(6)
        learner = self._chance(0.5)
        member = MemberRecord(number, "", (f"http://{number}",), (), learner)
        kind = ConfChangeKind.ADD_LEARNER if learner else ConfChangeKind.ADD_VOTER
        if self._chance(0.2):
            kind, member = ConfChangeKind.REMOVE, MemberRecord(number)
        elif not learner and self._chance(0.3):
            member = MemberRecord(number)
        promote = kind == ConfChangeKind.ADD_VOTER and not member.peer_urls
        context = ConfContext(len(self.entries), member, promote, max_learners=2)
        data = ConfChange(kind, number, context.encode()).encode()
        index = len(self.entries) + 1
        self.entries.append(Entry(index, 1 + index // 200, EntryKind.CONF_CHANGE, data))
        payload = member_attributes_payload(number, f"m{number}", (f"http://{number}:1",))
        self._add(CommandKind.MEMBER_ATTRIBUTES, payload, None)


_KINDS = (
    *("put", "txn", "batch") * 4,
    *("grant", "delete", "users", "expire") * 2,
    *("revoke", "compact", "checkpoint", "alarm", "members"),
)


def hashed(machine: StateMachine) -> int:
    """Returns the hash of the whole state."""
    with machine.view() as view:
        return run(view.hash())


def main() -> None:
    """Applies a log of each form in one batch and prints the hashes."""
    for shortest_s in ((FIRST_FORM,), MIXED):
        machine = StateMachine(MemoryStore(StateMachine.TABLES))
        batch = machine.begin(Log(SEED, *shortest_s).entries)
        while not batch.step():
            pass
        print(f"{hashed(machine):08x}")


if __name__ == "__main__":
    main()
