"""Tests what the local agent writes to the catalog after a restart or a rejected token."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvstore.extensions.consul.local_agent.state import LocalCheck, LocalService, LocalState
from kvstore.extensions.consul.local_agent.sync import CatalogSync, Tokens
from kvstore.extensions.consul.nodes import ConsulNode
from kvstore.frontends.http.api_base import ApiError
from tests.support.event_loops import on_loop


def state_with(path, tag):
    state = LocalState(path, Mock(), allows_scripts=False)
    service = {"Service": "web", "Tags": [tag], "EnableTagOverride": True, "Token": "service"}
    check = {"CheckID": "c", "Name": "c", "ServiceID": "web", "TTL": 60.0, "Token": "check"}
    state.update([LocalService(service, True)], [LocalCheck(check, True)])
    return state


@pytest.mark.parametrize("tag", ["old", "edited"])
@on_loop
async def test_only_edited_tags_replace_overridden_ones_after_a_restart(tmp_path, tag):
    path = tmp_path / "state"
    await state_with(path, "old").try_save()
    restarted = state_with(path, tag)
    restarted.restore(path.read_bytes())
    assert restarted.services["web"].is_pending == (tag == "edited")


@on_loop
async def test_results_are_written_with_the_token_of_a_check(tmp_path):
    state, valid, written = state_with(tmp_path / "state", "a"), {"service", "check"}, []

    async def call(_method, _path, token, body):
        if token not in valid:
            raise ApiError(403, "ACL not found")
        written.append((token, body["Checks"][0]["Status"]))

    sync = CatalogSync(state, Mock(call=call), ConsulNode("n", "10.0.0.1"), Tokens("", "", ""), 10)
    await sync._write_service("web", state.services["web"], True)
    valid.remove("service")
    state.update_ttl(state.checks["c"], "passing", "")
    await sync._write_service("web", state.services["web"], True)
    assert written == [("service", "critical"), ("check", "passing")]
