"""Keys, sessions, locks, transactions and blocking queries.

After every write, all keys are read from both servers and compared. These reads are not counted as
operations.
"""

from __future__ import annotations

import base64
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any
from urllib.parse import quote

from tests.compat.consul_differential.kv_model import (
    INDEXES,
    KeyHistory,
    live_sessions,
    sessions_view,
)
from tests.compat.consul_differential.kv_txn import CHECKS, NODES, CatalogTransactions
from tests.compat.consul_differential.pair import Pair, Response, Side
from tests.support.consul.real import NODE

KEYS = ("a", "ab", "a/", "a/b", "a/b/c", "a-b", "A", "b/c d", "b/é", "b/?#&", "b/+%", "b/.x")
PREFIXES = ("", "a", "a/", "a/b", "b/", "b/c", "é", "missing")
VALUES = (b"", b"1", b"2", b"\x00\xff\n", b'{"json": true}')
FLAGS = (0, 0, 0, 1, 2**64 - 1)
VALUE_BYTES_MAX = 512 * 1024
SESSIONS_MAX = 6
UNKNOWN_SESSION = "00000000-0000-4000-8000-000000000000"
KV_VERBS = (
    *("set", "set", "set", "cas", "lock", "lock", "unlock", "get", "get-tree"),
    *("check-index", "check-session", "check-not-exists", "delete", "delete-cas", "delete-tree"),
)
INVALID_REQUESTS = (
    ("GET", "kv/", None),
    ("PUT", "kv/", b"x"),
    ("DELETE", "kv/", None),
    ("PUT", "kv/a?cas=1&acquire=x", b"x"),
    ("PUT", "kv/a?flags=-1", b"x"),
    ("PUT", f"kv/a?flags={2**64}", b"x"),
    ("PUT", "kv/a?cas=", b"x"),
    ("DELETE", "kv/a?recurse&cas=1", None),
    ("GET", "kv/a?index=x", None),
    ("GET", "kv/a?wait=x", None),
    ("GET", "kv/a?stale&consistent", None),
    ("POST", "kv/a", b"x"),
    ("PUT", "session/create", {"TTL": "9s"}),
    ("PUT", "session/create", {"TTL": "25h"}),
    ("PUT", "session/create", {"TTL": "soon"}),
    ("PUT", "session/create", {"Behavior": "other"}),
    ("PUT", "session/create", {"LockDelay": "soon"}),
    ("PUT", "session/create", {"Checks": [1]}),
    ("PUT", "session/create", {"ServiceChecks": ["c1"]}),
    ("PUT", "session/renew/", None),
    ("GET", "session/info/", None),
    ("PUT", "txn", b"{"),
    ("PUT", "txn", [{"KV": {"Verb": "set", "Key": "a", "Value": "*"}}]),
    ("PUT", "txn", [{"KV": {"Verb": "set", "Key": ""}}]),
    ("PUT", "txn", [{"KV": {"Verb": "get", "Key": "a"}}] * 129),
)


def operations(pair: Pair, rng: random.Random) -> Iterator[str]:
    workload = _Workload(pair, rng)
    weights: dict[Callable[[], str], int] = {
        workload.get: 80,
        workload.get_recurse: 40,
        workload.get_keys: 50,
        workload.put: 80,
        workload.put_cas: 70,
        workload.acquire: 110,
        workload.release: 50,
        workload.delete: 50,
        workload.create_session: 80,
        workload.destroy_session: 25,
        workload.read_sessions: 60,
        workload.kv_transaction: 160,
        workload.catalog_transaction: 130,
        workload.blocking_query: 20,
        workload.invalid_request: 10,
        workload.large_value: 1,
    }
    while True:
        yield rng.choices(list(weights), list(weights.values()))[0]()


def _url(key: str, query: str = "") -> str:
    return f"/v1/kv/{quote(key)}?{query}"


class _Workload:
    def __init__(self, pair: Pair, rng: random.Random) -> None:
        self._pair = pair
        self._rng = rng
        self._keys = KeyHistory(pair)
        self._catalog = CatalogTransactions(pair, rng)
        self._sessions: list[str] = []
        """The aliases of the live sessions."""
        self._created = 0

    # ---- random arguments ----------------------------------------------------------------------

    def _key(self, *, held: bool = False) -> str:
        """Returns a key. With `held`, prefers one that is locked."""
        locked = [key for key in KEYS if "Session" in self._keys.entries.get(key, ())]
        return self._rng.choice(locked if held and locked and self._rng.random() < 0.8 else KEYS)

    def _session(self, key: str = "") -> str:
        """Returns an alias: often that of the key's holder, and sometimes an invalid one."""
        holder = self._keys.entries.get(key, {}).get("Session")
        if holder and self._rng.random() < 0.6:
            return str(holder)
        if self._sessions and self._rng.random() < 0.92:
            return self._rng.choice(self._sessions)
        return f"session {self._rng.randint(0, self._created)}"

    def _index(self, key: str) -> Callable[[Side], int]:
        """Returns the key's current index, its previous index, or 0."""
        age = self._rng.choice((0, 0, 0, 1, 10**9))
        return lambda side: self._keys.index(side, key, age)

    def _write(self, method: str, path: str | Callable[[Side], str], body: Any = None) -> str:
        """Sends a write and returns its outcome."""
        expected, _ = self._pair.send(method, path, body)
        self._keys.verify()
        return str(expected.data).lower() if expected.status == 200 else "rejected"

    # ---- keys ----------------------------------------------------------------------------------

    def get(self) -> str:
        key, query = self._key(), self._rng.choice(("", "raw", "consistent", "stale"))

        def view(side: Side, response: Response) -> Any:
            if response.status != 200:
                return response.status, response.body, response.index > 0
            body = response.body if query == "raw" else self._keys.view(side, response)
            return body, response.index == self._keys.index(side, key)

        self._pair.send("GET", _url(key, query), view=view)
        return "kv get raw" if query == "raw" else "kv get"

    def get_recurse(self) -> str:
        self._pair.send("GET", _url(self._rng.choice(PREFIXES), "recurse"), view=self._keys.view)
        return "kv get recurse"

    def get_keys(self) -> str:
        separator = self._rng.choice(("", "/", "/", "b", "/b", "é"))
        self._pair.send(
            "GET", _url(self._rng.choice(PREFIXES), f"keys&separator={quote(separator)}")
        )
        return "kv get keys"

    def put(self) -> str:
        flags = self._rng.choice(FLAGS)
        self._write("PUT", _url(self._key(), f"flags={flags}"), self._rng.choice(VALUES))
        return "kv put"

    def put_cas(self) -> str:
        key = self._key()
        index, value = self._index(key), self._rng.choice(VALUES)
        return "kv cas " + self._write("PUT", lambda side: _url(key, f"cas={index(side)}"), value)

    def acquire(self) -> str:
        return self._lock("acquire", self._key())

    def release(self) -> str:
        return self._lock("release", self._key(held=True))

    def _lock(self, action: str, key: str, alias: str = "") -> str:
        alias, flags = alias or self._session(key), self._rng.choice(FLAGS)

        def path(side: Side) -> str:
            return _url(key, f"{action}={side.ids.get(alias, UNKNOWN_SESSION)}&flags={flags}")

        return f"kv {action} " + self._write("PUT", path, self._rng.choice(VALUES))

    def delete(self) -> str:
        key, choice = self._key(), self._rng.random()
        if choice < 0.15:
            self._write("DELETE", _url(self._rng.choice(PREFIXES), "recurse"))
            return "kv delete recurse"
        if choice < 0.5:
            self._write("DELETE", _url(key))
            return "kv delete"
        index = self._index(key)
        return "kv delete cas " + self._write("DELETE", lambda s: _url(key, f"cas={index(s)}"))

    def large_value(self) -> str:
        """Writes a value at or just above the limit."""
        extra = self._rng.randint(0, 1)
        value = bytes(VALUE_BYTES_MAX + extra)
        if extra and self._rng.random() < 0.5:
            fields = {"Verb": "set", "Key": "large", "Value": base64.b64encode(value).decode()}
            self._pair.send("PUT", "/v1/txn", [{"KV": fields}])
        else:
            self._pair.send("PUT", _url("large"), value)
        self._write("DELETE", _url("large"))
        return "kv size limit"

    def invalid_request(self) -> str:
        method, path, body = self._rng.choice(INVALID_REQUESTS)
        self._write(method, f"/v1/{path}", body)
        return "invalid request"

    # ---- sessions ------------------------------------------------------------------------------

    def create_session(self) -> str:
        rng = self._rng
        if len(self._sessions) >= SESSIONS_MAX:
            return self.destroy_session() if rng.random() < 0.2 else self.acquire()
        fields: dict[str, Any] = {"LockDelay": rng.choice(("0s", 0))}
        for name, values in (
            ("Name", ("", "worker")),
            ("Behavior", ("", "release", "delete")),
            ("TTL", ("", "0s", "1h", "24h")),
        ):
            if rng.random() < 0.6:
                fields[name] = rng.choice(values)
        nodes = self._catalog.nodes()
        if nodes and rng.random() < 0.7:
            checks = rng.sample(CHECKS, rng.choice((0, 1, 1, 1, 2)))
            fields["Node"] = rng.choice(nodes)
            fields |= rng.choice(
                (
                    {"NodeChecks": checks},
                    {"NodeChecks": [], "ServiceChecks": [{"ID": each} for each in checks]},
                    {"NodeChecks": checks[:1], "Checks": checks[1:]},
                )
            )
        return "session create" if self._create(fields) else "session create rejected"

    def _create(self, fields: dict[str, Any]) -> str:
        """Creates a session and returns its alias, or "" if it is rejected."""
        responses = self._pair.send("PUT", "/v1/session/create", fields, lambda _, r: r.status)
        if responses[0].status != 200:
            return ""
        self._created += 1
        alias = f"session {self._created}"
        for side, response in zip(self._pair.sides, responses, strict=True):
            side.name_id(alias, response.data["ID"])
        self._sessions.append(alias)
        return alias

    def destroy_session(self) -> str:
        if self._rng.random() < 0.25:
            return self._lock_delay()
        self._destroy(self._session())
        return "session destroy"

    def _destroy(self, alias: str) -> None:
        self._pair.send("PUT", lambda s: f"/v1/session/destroy/{s.ids.get(alias, UNKNOWN_SESSION)}")
        self._sessions = live_sessions(self._pair)
        self._keys.verify(invalidation=True)

    def _lock_delay(self) -> str:
        """Locks a new key, gives it up, and tries to lock it again within the delay."""
        rng, key = self._rng, f"delay/{self._created}"
        fields = {"Behavior": rng.choice(("release", "delete"))}
        alias = self._create(fields | rng.choice(({}, {"LockDelay": "1h"}, {"LockDelay": 30})))
        self._lock("acquire", key, alias)
        if rng.random() < 0.3:
            self._lock("release", key, alias)
        self._destroy(alias)
        if rng.random() < 0.5:
            self._lock("acquire", key)
        else:
            self._transact([self._operation("lock", key), self._operation("get", "missing")])
        self._write("DELETE", _url(key))
        return "session lock delay"

    def read_sessions(self) -> str:
        action = self._rng.choice(("info", "renew", "list", "node"))
        alias, node = self._session(), self._rng.choice((NODE, *NODES))

        def path(side: Side) -> str:
            name = node if action == "node" else side.ids.get(alias, UNKNOWN_SESSION)
            return "/v1/session/list" if action == "list" else f"/v1/session/{action}/{name}"

        self._pair.send("PUT" if action == "renew" else "GET", path, view=sessions_view)
        return f"session {action}"

    # ---- transactions --------------------------------------------------------------------------

    def _operation(self, verb: str = "", key: str = "") -> Callable[[Side], dict[str, Any]]:
        verb = verb or self._rng.choice(KV_VERBS)
        if verb.endswith("-tree"):
            # Consul 1.7 rejects get-tree with an empty prefix; later versions accept it.
            key = self._rng.choice(PREFIXES[1:] if verb == "get-tree" else PREFIXES)
        key = key or self._key(held=verb in ("unlock", "check-session"))
        value = base64.b64encode(self._rng.choice(VALUES)).decode()
        fields = {"Verb": verb, "Key": key, "Value": value, "Flags": self._rng.choice(FLAGS)}
        index, alias = self._index(key), self._session(key)
        return lambda side: {
            "KV": {**fields, "Index": index(side), "Session": side.ids.get(alias, UNKNOWN_SESSION)}
        }

    def kv_transaction(self) -> str:
        count = self._rng.choice((1, 1, 2, 2, 3, 5))
        key = self._key() if self._rng.random() < 0.4 else ""
        return "txn kv " + self._transact([self._operation(key=key) for _ in range(count)])

    def _transact(self, operations: list[Callable[[Side], dict[str, Any]]]) -> str:
        ops = [each(self._pair.consul)["KV"] for each in operations]
        # A transaction that creates a key and deletes it again uses no revision in kvstore.
        deleted = tuple(op["Key"] for op in ops if op["Verb"].startswith("delete"))
        # For a write that changes nothing, Consul 1.7 reports an index that the key never gets.
        rewritten = {
            op["Key"]
            for op in ops
            if op["Verb"] in ("set", "cas", "lock")
            and op["Value"] == (self._keys.entries.get(op["Key"], {"Value": "?"})["Value"] or "")
        }

        def view(side: Side, response: Response) -> Any:
            if response.status != 200:
                return response.status, [_error(each) for each in response.data["Errors"]]
            results = response.data["Results"] or []
            rows = [self._keys.orderable(side, each["KV"]) for each in results]
            for row in rows:
                if row["Key"] in rewritten:
                    row["ModifyIndex"] = 0
                if row["Key"].startswith(deleted) and row["Key"] not in self._keys.entries:
                    row.update({name: int(row[name] > 0) for name in INDEXES})
            return side.normalize(rows)

        expected, _ = self._pair.send(
            "PUT", "/v1/txn", lambda side: [each(side) for each in operations], view
        )
        self._keys.verify()
        return "committed" if expected.status == 200 else "rolled back"

    def catalog_transaction(self) -> str:
        kind = self._catalog.transact()
        before, self._sessions = self._sessions, live_sessions(self._pair)
        self._keys.verify(invalidation=len(self._sessions) < len(before))
        return "txn invalidates session" if len(self._sessions) < len(before) else kind

    # ---- blocking queries ----------------------------------------------------------------------

    def blocking_query(self) -> str:
        """A write that changes a query's result must wake it with a higher index, whether the
        query was waiting or arrives later. Either server may also return without a change."""
        pair, rng = self._pair, self._rng
        key = self._key(held=True)
        path = _url(key, rng.choice(("", "recurse", "keys")))
        before = pair.send("GET", path, view=lambda _, response: response.status)
        pair.history.append(f"blocking GET {path}")
        # No recursive delete: after deleting all keys, Consul's index goes backwards.
        write = rng.choice(
            (
                self.put,
                lambda: self._write("PUT", _url(key), rng.choice(VALUES)),
                lambda: self._write("DELETE", _url(key)),
                lambda: self._lock(rng.choice(("acquire", "release")), key),
                lambda: self._destroy(self._session(key)),
            )
        )

        def poll(client: Side, index: int) -> Side:
            client.begin("GET", f"{path}&index={index}&wait=10s")
            return client

        def wakes(client: Side, first: Response) -> bool:
            index, response = first.index, client.finish()
            while response.index > index and response.body == first.body:
                index, response = response.index, poll(client, response.index).finish()
            return response.index > index

        outcomes = []
        with ExitStack() as stack:
            clients = [Side(side.name, side.http_port, side.dns_port) for side in pair.sides]
            for client, first in zip(clients, before, strict=True):
                poll(stack.enter_context(closing(client)), first.index)
            write()
            for side, client, first in zip(pair.sides, clients, before, strict=True):
                if side.request("GET", path).body == first.body:
                    outcomes.append(["unchanged"])
                else:
                    late = wakes(poll(side, first.index), first)
                    outcomes.append(["changed", wakes(client, first), late])
        pair.compare(*outcomes)
        return f"blocking query {outcomes[0][0]}"


def _error(error: dict[str, Any]) -> tuple[int, str]:
    """Returns a transaction error's position and its text, up to any index or session ID."""
    text = error["What"].partition(", current")[0]
    return error["OpIndex"], "invalid session" if text.startswith("invalid session") else text
