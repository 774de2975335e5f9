"""The clusters under test, and the loop that takes them through all sizes and rows."""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from http.client import HTTPException
from typing import Any, NamedTuple

from benchmarks import sides
from benchmarks.comparison.processes import InvalidRunError
from benchmarks.comparison.results import Result, Run
from benchmarks.comparison.session import Session
from benchmarks.generator.caller import Caller, CallError
from benchmarks.generator.connection import ConnectionLostError
from benchmarks.generator.transport import ConnectionSettings
from benchmarks.security import Security
from kvstore.pb import rpc_pb2
from tests.support.servers import Cluster, Server

FLAGS = (*sides.FLAGS, "--bcrypt-cost=4", "--auth-token-ttl=86400")
"""Logins are not measured, so they are cheap, and one lasts for all rows."""


class Row(NamedTuple):
    """An operation. `run` takes a target and a duration in seconds."""

    run: Callable[[Any, int], Run]
    unit: str = "/s"


class Target(ABC):
    """A running cluster of kvstore or of a peer."""

    pids: Sequence[int]
    size = 0
    """The number of keys, nodes or instances that have been loaded."""

    @abstractmethod
    def find_leader(self) -> sides.Leader:
        """See `Servers.find_leader`."""

    @abstractmethod
    def grow(self, size: int) -> None:
        """Loads the items from `self.size` up to `size`. Authentication is disabled."""

    @abstractmethod
    def authenticate(self, enabled: bool) -> None:
        """Enables or disables authentication, in the servers and in later requests."""

    @abstractmethod
    def change(self) -> None:
        """Modifies one of the items that the timed rows read."""

    @abstractmethod
    def probe(self) -> AbstractContextManager[Callable[[], object]]:
        """Opens a connection, and yields a function that sends a trivial request on it."""


class Members:
    """Running members of kvstore or etcd, with a user who may access only the keys in `prefix`."""

    def __init__(self, session: Session, cluster: Cluster, prefix: bytes) -> None:
        self._side = sides.Side(sides.Kind("the cluster", ()), cluster)
        self._follower: bool = session.options.follower
        self.token = ""
        self._side.find_leader()
        self.pids: Sequence[int] = self._side.pids()
        allowed = (b"?", b""), (prefix, prefix[:-1] + b"0")
        self.security = Security(self.server.directory, users=True, allowed=allowed)
        self.security.add_users(self.port)
        self.security.disable(self.port)

    @property
    def server(self) -> Server:
        """The member that gets the requests."""
        return self._side.followers()[0] if self._follower else self._side.leader

    @property
    def port(self) -> int:
        return self.server.client_port

    def find_leader(self) -> sides.Leader:
        self._side.protection = self.security if self.token else None
        self._side.token = self.token
        return self._side.find_leader()

    def authenticate(self, enabled: bool) -> None:
        if enabled != bool(self.token):
            (self.security.enable if enabled else self.security.disable)(self.port)
            self.token = self.security.log_in(self.port) if enabled else ""

    def caller(self) -> Caller:
        return Caller(self.port, ConnectionSettings(token=self.token))

    def call(self, path: str, message: Any) -> bytes:
        with self.caller() as call:
            return call(path, message.SerializeToString())

    @contextmanager
    def probe(self) -> Iterator[Callable[[], object]]:
        message = rpc_pb2.RangeRequest(key=b"?", serializable=True).SerializeToString()
        with self.caller() as call:
            yield partial(call, "/etcdserverpb.KV/Range", message)


def _run(row: Row, target: Target, seconds: int) -> Run:
    try:
        return row.run(target, seconds)
    except (CallError, ConnectionLostError, HTTPException, OSError) as error:
        raise InvalidRunError(repr(error)) from None


def measure(
    session: Session, rows: Mapping[str, Row], targets: Mapping[str, Target], items: str
) -> None:
    """Measures the selected rows in all combinations. `items` is what a size counts."""
    for size, auth in itertools.product(sorted(session.options.sizes), session.options.auth):
        for target in targets.values():
            if target.size < size:
                target.authenticate(False)
                target.grow(size)
                target.size = size
            target.authenticate(auth == "on")
        title = f"{size:,} {items}{', authentication' if auth == 'on' else ''}"
        for name, row in rows.items():
            if name in session.rows:
                runs = {n: partial(_run, row, each, session.seconds) for n, each in targets.items()}
                session.measure(Result(name, title, "", row.unit), runs, targets)
