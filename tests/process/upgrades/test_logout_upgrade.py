"""Logging out writes nothing that the previous release would not understand."""

from __future__ import annotations

import http.client
import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, users
from tests.support import commits
from tests.support.servers import STABLE_LEADER, Server, make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]


def call(server: Server, method: str, path: str, token: str = "", **body: str) -> tuple[int, Any]:
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    with closing(http.client.HTTPConnection("127.0.0.1", server.client_port, timeout=60)) as client:
        client.request(method, f"/api/v1/{path}", json.dumps(body) if body else None, headers)
        response = client.getresponse()
        return response.status, json.loads(response.read())


def test_sessions_can_be_ended_once_all_members_are_upgraded(tmp_path: Path) -> None:
    def log_in(password: str) -> str:
        return str(call(new, "POST", "login", user="root", password=password)[1]["token"])

    def statuses(token: str) -> set[int]:
        return {call(each, "GET", "keys", token)[0] for each in cluster.servers}

    cluster = make_cluster(tmp_path, size=2, extra=("--bcrypt-cost=4", *STABLE_LEADER))
    new, old = cluster.servers
    with commits.preloaded(commits.PREVIOUS_RELEASE, tmp_path / "old") as old.variables, cluster:
        with Client(cluster.endpoints, timeout=60) as client:
            client.call(users.user_add("root", "root"))
            client.call(users.user_grant_role("root", "root"))
            secret = client.call(users.token_create("browser", "root"))
            client.call(users.auth_enable())
        assert log_in(secret) == secret
        status, error = call(new, "POST", "logout", log_in("root"))
        assert (status, error["error"]) == (503, "session_not_ended")
        assert f"member {old.name} does not report it" in error["message"]
        assert statuses(log_in("root")) == {200}

        old.stop()
        old.variables = {}
        old.start()
        for password in ("root", secret):
            token = log_in(password)
            assert statuses(token) == {200}
            assert call(new, "POST", "logout", token) == (200, {})
            until(lambda ended=token: statuses(ended) == {401}, "every member rejects the token")
        assert statuses(secret) == {200}
