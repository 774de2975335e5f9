"""Monotonic registers that check what clients may observe across disaster recovery.

Each key has one writer, which writes increasing numbers. No reader may see a number lower than one
seen earlier. A number includes its epoch, which ends when the cluster is restored or forced. In a
new epoch, all readers must see the same old number until a new one is written.
"""

from __future__ import annotations

from typing import Final

from tests.linear.history import Compare, Operation, Outcome, Put, Range, Txn
from tests.sim.checks.observer import ViolationError
from tests.sim.prng import Prng
from tests.sim.workloads.clients import Clients, Script, Sleep, run_script
from tests.sim.world import MS

__all__ = ("Registers",)

Number = tuple[int, int]
"""The epoch and a counter within it."""

_NOTHING: Final = (0, 0)
_FIRST_CLIENT: Final = 700
_KEYS: Final = 3
_READERS: Final = 2
_PAUSE_NS: Final = (20 * MS, 1_000 * MS)


class Registers:
    """The register clients and the checker of their reads."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self.world = clients.cluster.world
        self._rng = self.world.prng.fork("registers")
        self._epoch = 0
        self.tried: dict[bytes, Number] = {}
        """The largest number that each key may hold."""
        self.least: dict[bytes, Number] = {}
        """The lower bound for new reads of each key. Missing until the epoch's first write."""
        self._initial: dict[bytes, Number] = {}
        """The value of each key at the start of this epoch."""

    def start(self) -> None:
        """Starts all writers and readers."""
        for number in range(_KEYS):
            key = b"register%d" % number
            self.tried[key] = self.least[key] = _NOTHING
            scripts = [
                self._write(_FIRST_CLIENT + 10 * number, key, self._rng.fork(f"writer {number}"))
            ]
            scripts += [
                self._read(
                    _FIRST_CLIENT + 10 * number + 1 + reader,
                    key,
                    self._rng.fork(f"reader {number}.{reader}"),
                )
                for reader in range(_READERS)
            ]
            for script in scripts:
                run_script(self.world, self._clients.client_network, script)

    def start_epoch(self) -> None:
        """Starts a new epoch, whose cluster retains only part of the old one's history."""
        self._epoch += 1
        self.least.clear()
        self._initial.clear()

    def _write(self, client: int, key: bytes, rng: Prng) -> Script:
        clients, count = self._clients, 0
        while not clients.stopped:
            yield Sleep(rng.between(*_PAUSE_NS))
            count += 1
            number = (self._epoch, count)
            self.tried[key] = number
            value = b"%04d.%08d" % number
            # A delayed write must not overwrite a later one.
            first = Txn((Compare(key, "create", "=", 0),), (Put(key, value),), ())
            put = Txn((Compare(key, "value", "<", value),), (Put(key, value),), (first,))
            done = yield from clients.request(
                client, clients.random_process(rng, outdated=True), put
            )
            if done.outcome is Outcome.OK and number[0] == self._epoch:
                self._wrote(key, number, done)

    def _wrote(self, key: bytes, number: Number, done: Operation) -> None:
        response = done.response
        assert response is not None, "a successful operation has a response"
        if response.succeeded or response.parts[0].succeeded:
            self.least[key] = max(number, self.least.get(key, number))
        else:
            self._violate(
                f"{_name(key)} rejected {number}, although it is the largest number written"
            )

    def _read(self, client: int, key: bytes, rng: Prng) -> Script:
        clients = self._clients
        while not clients.stopped:
            yield Sleep(rng.between(*_PAUSE_NS))
            epoch, least = self._epoch, self.least.get(key)
            process = clients.random_process(rng, outdated=True)
            done = yield from clients.request(client, process, Range(key))
            if done.outcome is Outcome.OK and epoch == self._epoch:
                self.check_read(key, _number(done), least, process.name)

    def check_read(self, key: bytes, number: Number, least: Number | None, where: str) -> None:
        """Checks a linearizable read. `least` is the lower bound from before the read started."""
        if number > self.tried[key]:
            self._violate(f"{where} has {_name(key)} at {number}, which was never written")
        elif least is not None and number < least:
            self._violate(f"{where} has {_name(key)} at {number}, below the earlier {least}")
        elif number[0] == self._epoch and number != _NOTHING:
            self.least[key] = max(number, self.least.get(key, number))
        elif self._initial.setdefault(key, number) != number:
            self._violate(
                f"{where} has {_name(key)} at {number}, where others found {self._initial[key]}: "
                "there are two clusters"
            )

    def _violate(self, message: str) -> None:
        self.world.violate(ViolationError("one truth", f"in epoch {self._epoch}: {message}"))


def _number(done: Operation) -> Number:
    """Parses the number that a read returned."""
    assert done.response is not None, "a successful operation has a response"
    if not done.response.kvs:
        return _NOTHING
    epoch, _, count = done.response.kvs[0].value.partition(b".")
    return int(epoch), int(count)


def _name(key: bytes) -> str:
    return key.decode()
