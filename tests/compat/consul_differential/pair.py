"""Sends a request to both servers and compares the responses."""

from __future__ import annotations

import difflib
import http.client
import json
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

HISTORY_LENGTH = 60


class _Connection(http.client.HTTPConnection):
    """Sends a request in one write, as Consul's Go client does. Only then can the HTTP fast path
    serve a registration."""

    def request(self, *args: Any, **options: Any) -> None:
        self._parts: list[bytes] = []
        super().request(*args, **options)
        super().send(b"".join(self._parts))

    def send(self, data: Any) -> None:
        self._parts.append(data)


class DifferenceError(AssertionError):
    """kvstore's response differs from Consul's."""


@dataclass(frozen=True)
class Response:
    """A fully read HTTP response."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def index(self) -> int:
        return int(self.headers.get("X-Consul-Index", 0))

    @property
    def data(self) -> Any:
        """The decoded JSON body, or the text of any other body."""
        if self.body and "json" in self.headers.get("Content-Type", ""):
            return json.loads(self.body)
        return self.body.decode(errors="backslashreplace")


class Side:
    """One of the two servers, with a keep-alive connection."""

    def __init__(self, name: str, http_port: int, dns_port: int) -> None:
        self.name = name
        self.http_port = http_port
        self.dns_port = dns_port
        self.ids: dict[str, str] = {}
        """The IDs that this server generated, by alias."""
        self.aliases: dict[str, str] = {}
        self.token = ""
        """The ACL token of requests that specify none."""
        self._connection = _Connection("127.0.0.1", http_port, timeout=60)

    def request(
        self, method: str, path: str, body: Any = None, token: str | None = None
    ) -> Response:
        """Sends a request. A body other than bytes is sent as JSON."""
        self.begin(method, path, body, token)
        return self.finish()

    def begin(self, method: str, path: str, body: Any = None, token: str | None = None) -> None:
        """Sends a request without waiting for the response."""
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body).encode()
        token = self.token if token is None else token
        # A server may reject a large body and close the connection without reading all of it.
        with suppress(BrokenPipeError, ConnectionResetError):
            self._connection.request(method, path, body, {"X-Consul-Token": token} if token else {})

    def finish(self) -> Response:
        """Waits for the response to the request from `begin`."""
        response = self._connection.getresponse()
        return Response(response.status, response.headers, response.read())

    def name_id(self, alias: str, generated_id: str) -> None:
        """Makes `normalize` replace an ID that this server generated with `alias`."""
        self.ids[alias] = generated_id
        self.aliases[generated_id] = alias

    def normalize(self, data: Any, drop: frozenset[str] = frozenset()) -> Any:
        """Replaces IDs with aliases and indexes with their rank. Omits the fields in `drop`."""
        ranks = {index: rank for rank, index in enumerate(sorted({0, *_indexes(data, drop)}))}

        def convert(value: Any, field: str = "") -> Any:
            if isinstance(value, dict):
                return {k: convert(v, k) for k, v in value.items() if k not in drop}
            if isinstance(value, list):
                return [convert(item) for item in value]
            if field in _INDEX_FIELDS:
                return ranks[value]
            return self.aliases.get(value, value) if isinstance(value, str) else value

        return convert(data)

    def close(self) -> None:
        self._connection.close()


_INDEX_FIELDS = frozenset({"CreateIndex", "ModifyIndex"})


def _indexes(data: Any, drop: frozenset[str]) -> list[int]:
    if isinstance(data, list):
        return [index for item in data for index in _indexes(item, drop)]
    if isinstance(data, dict):
        return [
            index
            for field, value in data.items()
            if field not in drop
            for index in ([value] if field in _INDEX_FIELDS else _indexes(value, drop))
        ]
    return []


def status_and_body(side: Side, response: Response) -> Any:
    """The default comparison: the status, and the normalized body of a successful response."""
    return response.status, side.normalize(response.data) if response.status < 300 else None


class Pair:
    """Both servers, and the recent history of operations."""

    def __init__(self, consul: Side, kvstore: Side) -> None:
        self.consul = consul
        self.kvstore = kvstore
        self.sides = (consul, kvstore)
        self.history: deque[str] = deque(maxlen=HISTORY_LENGTH)

    def send(
        self,
        method: str,
        path: str | Callable[[Side], str],
        body: Any = None,
        view: Callable[[Side, Response], Any] = status_and_body,
        *,
        record: bool = True,
    ) -> tuple[Response, Response]:
        """Sends a request to both sides and compares `view` of the responses.

        `path` and `body` may be functions of the side, for requests that contain IDs or indexes.
        Without `record`, the history omits the request. Returns Consul's response and kvstore's.
        """
        responses = []
        for side in self.sides:
            side_path = path(side) if callable(path) else path
            side_body = body(side) if callable(body) else body
            responses.append(side.request(method, side_path, side_body))
        expected, actual = responses
        sent = "" if side_body is None else f"{side_body!r:.900}"
        if record:
            outcome = f"{actual.status} {actual.body!r:.120}"
            self.history.append(f"{method} {side_path} {sent} -> {outcome}")
        try:
            self.compare(view(self.consul, expected), view(self.kvstore, actual))
        except DifferenceError as error:
            error.add_note(f"Consul:  {expected.status} {expected.body!r:.1500}")
            error.add_note(f"kvstore: {actual.status} {actual.body!r:.1500}")
            raise
        return expected, actual

    def compare(self, expected: Any, actual: Any, what: str = "responses") -> None:
        """Raises `DifferenceError` unless Consul's value, `expected`, equals kvstore's."""
        if expected != actual:
            texts = (
                json.dumps(value, indent=1, sort_keys=True, default=repr).splitlines()
                for value in (expected, actual)
            )
            lines = difflib.unified_diff(*texts, "Consul", "kvstore", lineterm="", n=6)
            raise DifferenceError(f"{what} differ:\n" + "\n".join(line[:200] for line in lines))
