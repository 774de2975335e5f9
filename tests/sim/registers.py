"""Monotonic registers that check what clients may observe across disaster recovery.

Each key has one writer, which writes increasing numbers. No reader may see a number lower than one
seen earlier. A number includes its epoch, which ends when the cluster is restored or forced. In a
new epoch, all readers must see the same old number until a new one is written.
"""

from __future__ import annotations

from typing import Final

from tests.linear.history import Compare, Operation, Outcome, Put, Range, Txn
from tests.sim.clients import Clients, Script, Sleep, run_script
from tests.sim.observer import Violated
from tests.sim.prng import Prng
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
        self._chance = self.world.prng.fork("registers")
        self._age = 0
        self.tried: dict[bytes, Number] = {}
        """The largest number that each key may hold."""
        self.least: dict[bytes, Number] = {}
        """The lower bound for new reads of each key. Missing until the epoch's first write."""
        self._found: dict[bytes, Number] = {}
        """The value of each key at the start of this epoch."""

    def start(self) -> None:
        """Starts all writers and readers."""
        for number in range(_KEYS):
            key = b"register%d" % number
            self.tried[key] = self.least[key] = _NOTHING
            scripts = [
                self._write(_FIRST_CLIENT + 10 * number, key, self._chance.fork(f"writer {number}"))
            ]
            scripts += [
                self._read(
                    _FIRST_CLIENT + 10 * number + 1 + reader,
                    key,
                    self._chance.fork(f"reader {number}.{reader}"),
                )
                for reader in range(_READERS)
            ]
            for script in scripts:
                run_script(self.world, self._clients.door, script)

    def begin_anew(self) -> None:
        """Starts a new epoch, whose cluster retains only part of the old one's history."""
        self._age += 1
        self.least.clear()
        self._found.clear()

    def _write(self, client: int, key: bytes, chance: Prng) -> Script:
        clients, count = self._clients, 0
        while not clients.stopped:
            yield Sleep(chance.between(*_PAUSE_NS))
            count += 1
            number = (self._age, count)
            self.tried[key] = number
            value = b"%04d.%08d" % number
            # A delayed write must not overwrite a later one.
            first = Txn((Compare(key, "create", "=", 0),), (Put(key, value),), ())
            put = Txn((Compare(key, "value", "<", value),), (Put(key, value),), (first,))
            done = yield from clients.request(
                client, clients.some_process(chance, outdated=True), put
            )
            if done.outcome is Outcome.OK and number[0] == self._age:
                self._wrote(key, number, done)

    def _wrote(self, key: bytes, number: Number, done: Operation) -> None:
        response = done.response
        assert response is not None, "a successful operation has a response"
        if response.succeeded or response.parts[0].succeeded:
            self.least[key] = max(number, self.least.get(key, number))
        else:
            self._object(
                f"{_name(key)} rejected {number}, although it is the largest number written"
            )

    def _read(self, client: int, key: bytes, chance: Prng) -> Script:
        clients = self._clients
        while not clients.stopped:
            yield Sleep(chance.between(*_PAUSE_NS))
            age, least = self._age, self.least.get(key)
            process = clients.some_process(chance, outdated=True)
            done = yield from clients.request(client, process, Range(key))
            if done.outcome is Outcome.OK and age == self._age:
                self.saw(key, _number(done), least, process.name)

    def saw(self, key: bytes, number: Number, least: Number | None, where: str) -> None:
        """Checks a linearizable read. `least` is the lower bound from before the read started."""
        if number > self.tried[key]:
            self._object(f"{where} has {_name(key)} at {number}, which was never written")
        elif least is not None and number < least:
            self._object(f"{where} has {_name(key)} at {number}, below the earlier {least}")
        elif number[0] == self._age and number != _NOTHING:
            self.least[key] = max(number, self.least.get(key, number))
        elif self._found.setdefault(key, number) != number:
            self._object(
                f"{where} has {_name(key)} at {number}, where others found {self._found[key]}: "
                "there are two clusters"
            )

    def _object(self, sentence: str) -> None:
        self.world.violate(Violated("one truth", f"in epoch {self._age}: {sentence}"))


def _number(done: Operation) -> Number:
    """Parses the number that a read returned."""
    assert done.response is not None, "a successful operation has a response"
    if not done.response.kvs:
        return _NOTHING
    age, _, count = done.response.kvs[0].value.partition(b".")
    return int(age), int(count)


def _name(key: bytes) -> str:
    return key.decode()
