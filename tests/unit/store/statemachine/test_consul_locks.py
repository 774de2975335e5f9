"""Tests Consul's records, and that revoking a session's lease has the effect it had in 1.1.0."""

from __future__ import annotations

import json
import re
from contextlib import nullcontext
from random import Random

import pytest

from kvstore.pb.rpc_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from kvstore.store.statemachine import LOCK_DELAYS, CommandKind, LostLock
from kvstore.store.statemachine.consul.records import (
    Session,
    decode_delay,
    encode_delay,
    enforced_delay_ns,
)
from kvstore.store.statemachine.features import KNOWN, features_payload
from kvstore.store.storage.store import Store
from tests.support.sizes import seeds
from tests.unit.store.statemachine.kit import Bench, tiny_slices

# These are part of the stored format, so they are not imported from the code under test.
LOCKS = b"/kvstore/consul/locks/"
SESSIONS = b"/kvstore/consul/sessions/"
DELAYS = b"/kvstore/consul/delays/"
SECOND = 10**9
MINUTE = 60 * SECOND
FIRST_DELAY_LEASE = 1 << 61

DELAYS_NS = (0, 1, SECOND, SECOND + 1, 15 * SECOND, MINUTE, MINUTE + 1, 2**63 - 1, 10**45, -5)
TEXTS = ("", "web", '"LockDelay":9', 'x"LockDelay', '\\"LockDelay": 8', "é\ud800")
FRAGMENTS = (
    *(b'"LockDelay":', b'"LockDelay": ', b'"LockDelay":7', b'"lockdelay":', b'"LockDelay"'),
    *(b" ", b"\n", b":", b",", b"{", b"}", b'"', b"\\", b"-", b".5", b"e3", b"\xff", b"null"),
    *(b"0", b"3", b"2000000000", b"0" * 39, b"9" * 41, "٣".encode()),
)


def delay_in_1_1_0(value: bytes) -> int:
    found = re.search(rb'"LockDelay": ?(\d{1,40})', value)
    return min(int(found[1]), MINUTE) if found else 0


def lost_in_1_1_0(attached: dict[bytes, bytes]) -> tuple[list[bytes], int]:
    """Returns the Consul keys whose delay starts when these keys' lease ends, and that delay."""
    locks: list[bytes] = []
    delay_ns = 0
    for key, value in sorted(attached.items()):
        if key.startswith(LOCKS):
            locks.append(key.removeprefix(LOCKS))
        elif locks and key.startswith(SESSIONS):
            delay_ns = delay_in_1_1_0(value)
    return locks if delay_ns else [], delay_ns


def random_session(rng: Random) -> Session:
    id_, name, node, check = rng.choices(TEXTS, k=4)
    return Session(id_, name, node, rng.choice(DELAYS_NS), checks=(check,))


def random_value(rng: Random) -> bytes:
    """Returns a session as the API stores it, or a reformatted, damaged or handwritten one."""
    value = random_session(rng).stored()
    fragments = b"".join(rng.choices(FRAGMENTS, k=rng.randrange(8)))
    at = rng.choice((rng.randrange(len(value)), value.index(b',"LockDelay":') + 13))
    separators = (",", rng.choice((": ", ":  ", " : ")))
    reformatted = json.dumps(json.loads(value), separators=separators)
    return rng.choice(
        (
            value,
            value[:at],
            value[:at] + fragments + value[at:],
            reformatted.encode(rng.choice(("utf-8", "utf-16"))),
            fragments,
        )
    )


def random_keys(rng: Random) -> dict[bytes, bytes]:
    """Returns the keys of a lease: any number of locks, sessions and unrelated keys."""
    prefixes = (LOCKS, LOCKS, SESSIONS, SESSIONS, DELAYS, LOCKS[:-1], SESSIONS[:-1], b"/a", b"z")
    names = (b"", b"a", b"b/c", b"\xff", b"long" * 200)
    return {
        rng.choice(prefixes) + rng.choice(names): random_value(rng) for _ in range(rng.randrange(9))
    }


@pytest.mark.parametrize(
    ("value", "delay_ns"),
    [
        (b"", 0),
        (b'{"LockDelay":5}', 5),
        (b'{"LockDelay": 5}', 5),
        (b'{"LockDelay":  5}', 0),
        (b'{"LockDelay" :5}', 0),
        (b'{"LockDelay":-5}', 0),
        (b'{"LockDelay":"5s"}', 0),
        (b'{"LockDelay":5.9e9}', 5),
        (b'{"LockDelay":5,"LockDelay":6}', 5),
        (b'{"LockDelay":null,"LockDelay":6}', 6),
        (b'{"Meta":{"LockDelay":4},"LockDelay":6}', 4),
        (b'\xff"LockDelay":007', 7),
        (b'"LockDelay":' + b"0" * 39 + b"12", 1),
        (b'"LockDelay":' + b"9" * 5000, MINUTE),
    ],
    ids=lambda each: repr(each)[:45],
)
def test_delay_of_a_handwritten_session(value: bytes, delay_ns: int) -> None:
    assert enforced_delay_ns(value) == delay_in_1_1_0(value) == delay_ns


@pytest.mark.parametrize("seed", seeds(2, 50))
def test_delay_of_any_value_is_that_of_1_1_0(seed: int) -> None:
    rng = Random(seed)
    for value in (random_value(rng) for _ in range(2000)):
        assert enforced_delay_ns(value) == delay_in_1_1_0(value), value


def test_stored_session_is_read_back_and_its_delay_is_enforced() -> None:
    rng = Random(0)
    for session in (random_session(rng) for _ in range(500)):
        delay_ns = min(max(session.lock_delay_ns, 0), 2**63 - 1)
        assert Session.read(session.stored()) == session._replace(lock_delay_ns=delay_ns)
        assert enforced_delay_ns(session.stored()) == min(delay_ns, MINUTE)


def test_delay_record() -> None:
    assert decode_delay(encode_delay(15 * SECOND)) == 15 * SECOND
    assert decode_delay(b"9" * 5000) == MINUTE
    assert [decode_delay(value) for value in (b"", b"-1", b"1s", b" 1")] == [0] * 4


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize("seed", seeds(2, 50))
def test_revocation_has_the_effect_of_1_1_0(store: Store, seed: int, is_stored: bool) -> None:
    rng, bench = Random(seed), Bench(store)
    if is_stored:
        bench.apply(features_payload({LOCK_DELAYS: KNOWN[LOCK_DELAYS]}, []), CommandKind.FEATURES)
    pairs: dict[bytes, tuple[bytes, int]] = {}
    ttls_s: dict[int, int] = {}
    delays = 0
    for lease in range(1, 101):
        attached = random_keys(rng)
        bench.apply(LeaseGrantRequest(ID=lease, TTL=100))
        for key, value in attached.items():
            assert bench.put(key, value, lease=lease).error is None
            pairs.pop(key, None)
        revision = bench.machine.revision + bool(attached)
        delay_lease = FIRST_DELAY_LEASE + revision
        if rng.random() < 0.2:  # A client has taken the ID.
            bench.apply(LeaseGrantRequest(ID=delay_lease, TTL=100))
            ttls_s.setdefault(delay_lease, 100)
        while delay_lease in ttls_s:
            delay_lease += 1

        with rng.choice((nullcontext, tiny_slices))():
            assert bench.apply(LeaseRevokeRequest(ID=lease)).error is None

        locks, delay_ns = lost_in_1_1_0(attached)
        delays += bool(locks)
        if locks and is_stored:
            ttls_s[delay_lease] = (delay_ns + SECOND - 1) // SECOND
            pairs |= {DELAYS + key: (str(delay_ns).encode(), delay_lease) for key in locks}
        lost = [LostLock(key, revision, delay_ns, is_stored) for key in locks]
        assert bench.machine.lost_locks == lost
        assert bench.machine.revision == revision
        assert {kv.key: (kv.value, kv.lease) for kv in bench.range(b"\0", b"\0").kvs} == pairs
        assert {each.id: each.ttl_s for each in bench.machine.leases.values()} == ttls_s
    assert delays, "no lease had a lock delay"
