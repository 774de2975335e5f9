"""Runs commands and requests as one user of a shared member."""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, NamedTuple

from kvstore.client import Client
from tests.support.cli_output import Output, run
from tests.support.servers import Server


class User(NamedTuple):
    """A user, who is anonymous if the token is empty."""

    server: Server
    token: str

    @property
    def flags(self) -> tuple[str, ...]:
        return f"--endpoints={self.server.endpoint}", f"--token={self.token}"

    def run(self, *words: str, stdin: bytes = b"") -> Output:
        return run(*self.flags, *words, stdin=stdin)

    def must(self, *words: str, stdin: bytes = b"") -> str:
        """Returns the output of a command that must succeed."""
        result = self.run(*words, stdin=stdin)
        assert result.code == 0, result.stderr
        return result.stdout.decode()

    def json(self, *words: str) -> Any:
        return json.loads(self.must(*words, "-w", "json"))

    def error(self, *words: str, stdin: bytes = b"") -> str:
        """Returns the error of a command that must fail."""
        result = self.run(*words, stdin=stdin)
        assert result.code != 0, result.stdout
        return result.stderr

    def client(self) -> Client:
        return Client(self.server.endpoint, token=self.token)

    @contextmanager
    def request(
        self, method: str, path: str, body: Any = None, port: int = 0
    ) -> Iterator[http.client.HTTPResponse]:
        """Sends an HTTP request, by default to the client port."""
        headers = {"Content-Type": "application/json"}
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        port = port or self.server.client_port
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            with connection.getresponse() as response:
                yield response

    def api(self, path: str, status: int = 200, method: str = "GET", body: Any = None) -> Any:
        """Returns a response of the web UI's API, which must have this status."""
        with self.request(method, f"/api/v1/{path}", body) as response:
            text = response.read()
        assert response.status == status, text
        return json.loads(text)


class SharedMember(NamedTuple):
    """A member, the ports of its other protocols, and its administrator."""

    server: Server
    ports: dict[str, int]
    root: User

    def add_user(self, role: str) -> User:
        """Adds a user without a password, who is named after an existing role."""
        self.root.must("user", "add", role, "--no-password", "--role", role)
        return User(self.server, self.root.must("user", "token", "create", role).strip())

    def add_reader(self, name: str) -> User:
        """Adds a user whose role of the same name may read the namespace `pay`."""
        self.root.must("role", "grant-namespace", name, "read", "pay")
        return self.add_user(name)
