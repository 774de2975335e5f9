"""A cluster with authentication, and a role, a user and a few keys for each of many teams."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from benchmarks import calls
from benchmarks.security import Security
from benchmarks.sides import Kind, Side
from kvstore.client import Client, quotas, users

FLOODER: Final = "team-0"
NEIGHBOR: Final = "team-1"
VALUE_BYTES: Final = 256
_ROOT: Final = "root"


def prefix_of(team: str) -> bytes:
    """Returns the prefix of a team's own keys."""
    return f"/namespaces/{team}/".encode()


class SharedCluster:
    """Each team's namespace, role and user have the team's name."""

    def __init__(self, side: Side, team_count: int) -> None:
        self.side = side
        self.teams = [f"team-{number}" for number in range(team_count)]
        assert side.protection is not None
        self._protection = side.protection

    @classmethod
    @contextmanager
    def running(cls, kind: Kind, directory: Path, team_count: int) -> Iterator[SharedCluster]:
        """Starts three members, adds the teams, and suspends the members."""
        with Side.running(kind, directory, 3) as side:
            with side.active():
                side.protect(Security(directory, users=True))
                shared = cls(side, team_count)
                with shared.administrator() as client:
                    for team in shared.teams:
                        shared._add_team(client, team)
            yield shared

    def _add_team(self, client: Client, team: str) -> None:
        if self.side.kind.name == "kvstore":
            client.registry.create_namespace(team)
            client.call(users.role_grant_namespace(team, team, write=True))
        else:
            key = prefix_of(team)
            client.call(users.role_add(team))
            client.call(users.role_grant_permission(team, key, read=True, write=True, prefix=True))
        client.call(users.user_add(team, team if team in (FLOODER, NEIGHBOR) else None))
        client.call(users.user_grant_role(team, team))
        client.put(prefix_of(team) + b"setting", calls.value_of(VALUE_BYTES))

    def administrator(self) -> Client:
        return Client(self.side.cluster.endpoints, user=_ROOT, password=_ROOT)

    def log_in(self, team: str) -> str:
        """Returns the token of `FLOODER` or `NEIGHBOR`."""
        return self._protection.log_in(self.side.leader.client_port, team)

    @property
    def ports(self) -> list[int]:
        return [server.client_port for server in self.side.cluster.servers]

    def limit_rate(self, rate: int) -> None:
        """Sets the rate limit of the flooder's role."""
        with self.administrator() as client:
            client.call(quotas.set_quota(role=FLOODER, rate=rate))

    def limit_all_namespaces(self) -> None:
        """Gives every namespace a quota that the benchmark does not reach."""
        with self.administrator() as client:
            for team in self.teams:
                client.call(quotas.set_quota(namespace=team, keys=10**9, bytes=10**12))
