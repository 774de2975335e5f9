"""Keys that count up: what clients may see when a cluster ends and another one takes its place.

One client writes each key, always a larger number; others read it, and none may see less than
somebody has seen before. A number also says in which age it was written. An age ends when a
cluster is restored from a backup or forced to go on: from then on everybody must find the same one
of the old numbers, until a new one is written.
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
"""The age, and a count within it."""

_NOTHING: Final = (0, 0)
_FIRST_CLIENT: Final = 700
_KEYS: Final = 3
_READERS: Final = 2
_PAUSE_NS: Final = (20 * MS, 1_000 * MS)


class Registers:
    """Writers and readers, and the judge of what they see."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self.world = clients.cluster.world
        self._chance = self.world.prng.fork("registers")
        self._age = 0
        self.tried: dict[bytes, Number] = {}
        """The largest number that may be there."""
        self.least: dict[bytes, Number] = {}
        """What whoever asks from now on finds at least; missing until an age has begun to write."""
        self._found: dict[bytes, Number] = {}
        """What this age has begun with."""

    def start(self) -> None:
        """Begins all of them."""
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
        """The cluster that there was is no more; another one goes on from some of what it had."""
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
            # One that was held up must not undo those after it.
            first = Txn((Compare(key, "create", "=", 0),), (Put(key, value),), ())
            put = Txn((Compare(key, "value", "<", value),), (Put(key, value),), (first,))
            done = yield from clients.request(
                client, clients.some_process(chance, outdated=True), put
            )
            if done.outcome is Outcome.OK and number[0] == self._age:
                self._wrote(key, number, done)

    def _wrote(self, key: bytes, number: Number, done: Operation) -> None:
        response = done.response
        assert response is not None, "it was answered"
        if response.succeeded or response.parts[0].succeeded:
            self.least[key] = max(number, self.least.get(key, number))
        else:
            self._object(f"{_name(key)} refuses {number}, larger than all that were written")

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
        """A linearizable read has found this; `least` was known before it began."""
        if number > self.tried[key]:
            self._object(f"{where} has {_name(key)} at {number}, which nobody has written")
        elif least is not None and number < least:
            self._object(f"{where} has {_name(key)} at {number}, and {least} was there before")
        elif number[0] == self._age and number != _NOTHING:
            self.least[key] = max(number, self.least.get(key, number))
        elif self._found.setdefault(key, number) != number:
            self._object(
                f"{where} has {_name(key)} at {number}, where others found {self._found[key]}: "
                "there are two clusters"
            )

    def _object(self, sentence: str) -> None:
        self.world.violate(Violated("one truth", f"in age {self._age}: {sentence}"))


def _number(done: Operation) -> Number:
    """What a read has found."""
    assert done.response is not None, "it was answered"
    if not done.response.kvs:
        return _NOTHING
    age, _, count = done.response.kvs[0].value.partition(b".")
    return int(age), int(count)


def _name(key: bytes) -> str:
    return key.decode()
