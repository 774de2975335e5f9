"""Draws the requests of ZooKeeper clients that use multi, ACLs and persistent watches."""

from __future__ import annotations

from base64 import b64encode
from hashlib import sha1
from typing import Final

from tests.linear.zookeeper_check import (
    SUBTREE,
    ChangeWatches,
    PersistentWatch,
    Read,
    Request,
    Transaction,
)
from tests.linear.zookeeper_model import Check, Create, Delete, SetAcl, SetData, Write
from tests.sim.prng import Prng
from tests.support.zookeeper import frames as zk

__all__ = ("CREDENTIALS", "draw", "identity_of")

CREDENTIALS: Final = ("ann:first", "bob:second", "ann:wrong")


def identity_of(credentials: str) -> tuple[str, str]:
    digest = b64encode(sha1(credentials.encode(), usedforsecurity=False).digest()).decode()
    return "digest", f"{credentials.partition(':')[0]}:{digest}"


_PATHS: Final = tuple(SUBTREE + each for each in ("/a", "/b", "/a/x", "/a/y", "/ab"))
_ADMIN: Final = (zk.ADMIN, "world", "anyone")
"""Lets any client undo an ACL, so that the subtree does not freeze."""
_ACLS: Final[tuple[zk.Acl, ...]] = (
    *[zk.OPEN_ACL] * 4,
    (_ADMIN, (zk.ALL, "auth", "")),
    (_ADMIN, (zk.ALL, *identity_of(CREDENTIALS[0]))),
    (_ADMIN, (zk.READ, "world", "anyone"), (zk.ALL, *identity_of(CREDENTIALS[1]))),
    (_ADMIN, (zk.ALL, "ip", "10.0.0.0/8"), (zk.WRITE | zk.CREATE | zk.DELETE, "ip", "127.0.0.0/8")),
)


def draw(rng: Prng, data: bytes) -> Request:
    """Returns a request for the subtree."""
    kind = rng.weighted([(5, "multi"), (4, "write"), (2, "acl"), (3, "read"), (2, "watch")])
    path = rng.pick(_PATHS)
    if kind == "multi":
        return Transaction(_multi(rng, path, data))
    if kind == "write":
        write = rng.pick((_create(rng, path, data), Delete(path), SetData(path, data)))
        return Transaction((write,), multi=False)
    if kind == "acl":
        return Transaction((SetAcl(path, rng.pick(_ACLS), _version(rng)),), multi=False)
    path = rng.pick((SUBTREE, path))
    if kind == "read":
        return Read(path, children=rng.chance(1, 2), watch=rng.chance(1, 2))
    watch = PersistentWatch(path, recursive=rng.chance(1, 2))
    return ChangeWatches((watch,), "add" if rng.chance(2, 3) else "remove")


def _multi(rng: Prng, path: str, data: bytes) -> tuple[Write, ...]:
    """Most operations suit the ones before them, so that long multis also succeed."""
    writes: list[Write] = []
    exists = rng.chance(2, 3)
    for _ in range(rng.between(2, 5)):
        if rng.chance(1, 4):
            path, exists = rng.pick(_PATHS), rng.chance(2, 3)
        version = _version(rng)
        others = (Delete(path, version), SetData(path, data, version), Check(path, version))
        writes.append(rng.pick(others) if exists else _create(rng, path, data))
        exists = not isinstance(writes[-1], Delete)
    # A multi that changes nothing has no zxid of its own.
    if all(isinstance(each, Check) for each in writes):
        writes.append(SetData(path, data))
    return tuple(writes)


def _create(rng: Prng, path: str, data: bytes) -> Create:
    return Create(path, data, zk.EPHEMERAL * rng.chance(1, 4), rng.pick(_ACLS))


def _version(rng: Prng) -> int:
    return rng.below(2) if rng.chance(1, 5) else -1
