"""Tests what the local agent writes to the catalog after a restart or a rejected token."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.agent.config import ConfigError
from kvstore.base.tasks import running
from kvstore.extensions.consul.catalog.nodes import ConsulNode
from kvstore.extensions.consul.config_files.files import Definitions, parse_definitions
from kvstore.extensions.consul.local_agent.state import (
    Deferred,
    LocalCheck,
    LocalService,
    LocalState,
)
from kvstore.extensions.consul.local_agent.sync import CatalogSync, Tokens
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

    async def call(_method, _path, token, body, secret):
        if token not in valid:
            raise ApiError(403, "ACL not found")
        written.append((token, body["Checks"][0]["Status"]))

    sync = CatalogSync(state, Mock(call=call), ConsulNode("n", "10.0.0.1"), Tokens("", "", ""), 10)
    await sync._write_service("web", state.services["web"], True)
    valid.remove("service")
    state.update_ttl(state.checks["c"], "passing", "")
    await sync._write_service("web", state.services["web"], True)
    assert written == [("service", "critical"), ("check", "passing")]


@on_loop
async def test_a_change_at_the_moment_of_the_shutdown_does_not_keep_the_agent_running(tmp_path):
    state = state_with(tmp_path / "state", "a")
    members = Mock(call=AsyncMock(side_effect=ApiError(500, "No cluster leader")))
    sync = CatalogSync(state, members, ConsulNode("n", "10.0.0.1"), Tokens("", "", ""), 10)
    task = asyncio.create_task(sync.run())
    await sync.flush()
    state.notify()
    task.cancel()
    await asyncio.wait([task], timeout=60)
    assert task.cancelled()


def loaded(directory):
    state = LocalState(directory / "state.json", Mock(), allows_scripts=False)
    state.load(directory, {})
    return state


def save_service(directory, id_):
    (directory / "services").mkdir(exist_ok=True)
    (directory / "services" / id_).write_text(json.dumps({"Service": {"ID": id_, "Service": "a"}}))


def run_consul(directory):
    (directory / "serf").mkdir(exist_ok=True)
    with (directory / "serf/local.snapshot").open("a") as file:
        file.write("alive: host 10.0.0.1:8301\n")


def delete_service(directory):
    (directory / "services/old").unlink()


def register_again(directory):
    delete_service(directory)
    save_service(directory, "old")


@pytest.mark.parametrize(
    ("has_run", "change", "expected"),
    [
        (True, lambda directory: save_service(directory, "old"), {"old", "own"}),
        (True, lambda directory: shutil.rmtree(directory / "services"), {"old", "own"}),
        (True, lambda directory: save_service(directory, "new"), {"old", "new"}),
        (True, delete_service, set()),
        (True, register_again, {"old"}),
        (True, lambda directory: (directory / "acl-tokens.json").write_text("{}"), {"old"}),
        (False, register_again, {"old", "own"}),
        (False, delete_service, {"old", "own"}),
        (False, lambda directory: save_service(directory, "copy"), {"old", "own"}),
        (False, lambda d: (delete_service(d), shutil.rmtree(d / "serf")), {"old", "own"}),
    ],
    ids=[
        "rewritten",
        "cleaned up",
        "registered",
        "deregistered",
        "registered again",
        "new token",
        "restored",
        "deleted",
        "edited",
        "emptied",
    ],
)
@on_loop
async def test_consul_is_adopted_again_only_if_it_has_served_the_host(
    tmp_path, has_run, change, expected
):
    run_consul(tmp_path)
    save_service(tmp_path, "old")
    os.utime(tmp_path / "services", (0, 0))
    first = loaded(tmp_path)
    first.update([LocalService({"Service": "own", "Token": ""})])
    await first.try_save()
    first.node_id, first.node_secret = "id", "secret"
    await first.try_save()
    if has_run:
        run_consul(tmp_path)
    change(tmp_path)
    second = loaded(tmp_path)
    assert (set(second.services), second.node_id, second.node_secret) == (expected, "id", "secret")


@on_loop
async def test_an_earlier_cleanup_is_not_taken_for_consuls_work(tmp_path):
    run_consul(tmp_path)
    save_service(tmp_path, "old")
    await loaded(tmp_path).try_save()
    delete_service(tmp_path)
    await loaded(tmp_path).try_save()
    run_consul(tmp_path)
    assert list(loaded(tmp_path).services) == ["old"]


@on_loop
async def test_checks_are_adopted_unless_their_service_is_left_out(tmp_path):
    (tmp_path / "checks").mkdir()
    save_service(tmp_path, "auth-sidecar-proxy")
    proxy = {"Service": {"ID": "envoy", "Service": "a", "Kind": "connect-proxy"}}
    (tmp_path / "services/envoy").write_text(json.dumps(proxy))
    for id_ in ("auth-sidecar-proxy", "envoy", "web", ""):
        check = {"CheckID": f"of {id_}", "ServiceID": id_, "Name": "c", "Notes": ""}
        kind = {"AliasService": "a"} if id_ == "envoy" else {"TTL": 10**10}
        (tmp_path / f"checks/of {id_}").write_text(json.dumps({"Check": check, "ChkType": kind}))
    state = state_with(tmp_path / "state", "a")
    state.load(tmp_path, {})
    assert set(state.checks) == {"c", "of auth-sidecar-proxy", "of web", "of "}


@pytest.mark.parametrize(
    ("value", "text"), [("[]", None), ("true", "true"), ("null", ""), ("1", "1")]
)
def test_node_meta_is_text(value, text):
    found, content = Definitions(setting_types={"node_meta": dict}), f"node_meta {{ a = {value} }}"
    with pytest.raises(ConfigError, match="must be text") if text is None else nullcontext():
        parse_definitions(content.encode(), "a.hcl", found)
        assert found.settings == {"node_meta": {"a": text}}


@on_loop
async def test_a_state_file_of_1_0_0_takes_precedence_over_consuls(tmp_path):
    save_service(tmp_path, "old")
    saved = {"format": 1, "services": [{"Service": "own"}], "checks": [], "results": {}}
    (tmp_path / "state.json").write_text(json.dumps(saved))
    assert list(loaded(tmp_path).services) == ["own"]


@pytest.mark.parametrize(
    ("status", "recovers", "expected"),
    [("critical", False, "critical"), ("passing", False, "passing"), ("warning", True, "warning")],
)
@on_loop
async def test_a_result_that_was_not_saved_is_not_undone(tmp_path, status, recovers, expected):
    path, obstacle = tmp_path / "state", tmp_path / "state.new"
    state = state_with(path, "a")
    state.update_ttl(state.checks["c"], "passing", "")
    assert not await state.try_save()
    obstacle.mkdir()
    state.update_ttl(state.checks["c"], status, "")
    assert await state.try_save()
    obstacle.rmdir()
    if recovers:
        await state.try_save()
    restarted = state_with(path, "a")
    restarted.restore(path.read_bytes())
    assert restarted.checks["c"].status == expected


@pytest.mark.parametrize(
    ("tokens", "port", "writes"),
    [
        (("valid", "valid"), None, [("catalog/deregister", "valid")]),
        (("revoked", "valid"), None, [("catalog/deregister", "valid")]),
        (("valid", "revoked"), 2, [("catalog/register", "valid")]),
        (("revoked", "revoked"), 1, [("catalog/register", "first")]),
    ],
)
@on_loop
async def test_a_deferred_change_is_replayed_with_its_token(tmp_path, tokens, port, writes):
    state, key, needs = loaded(tmp_path), ("ServiceID", "web"), [("service", "web")]
    state.deferred = [
        Deferred(
            key, LocalService({"Service": "web", "Port": number, "Token": owner}), token, needs
        )
        for number, owner, token in ((1, "first", tokens[0]), (2, tokens[0], tokens[1]))
    ]
    state.update()
    await state.try_save()
    state = loaded(tmp_path)

    async def authorize(token, _access, resources):
        if token == "revoked":
            raise ApiError(403, "ACL not found")
        return set(resources)

    members = Mock(call=AsyncMock(return_value=(True, "")), authorize=authorize)
    sync = CatalogSync(state, members, ConsulNode("n", "10.0.0.1"), Tokens("", "agent", ""), 10)
    sync._read_catalog = AsyncMock()  # as for an agent token that cannot see the service
    await sync._reconcile()
    sent = [
        each.args[1:3] for each in members.call.call_args_list if "AgentTTL" not in each.args[3]
    ]
    assert sent == writes
    assert [each.row["Port"] for each in state.services.values()] == ([port] if port else [])


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_revoked", [False, True])
@on_loop
async def test_a_failed_replay_never_falls_back_to_the_agents_token(tmp_path, is_revoked, restarts):
    state, needs, tokens = loaded(tmp_path), [("service", "web")], []
    check = LocalCheck({"CheckID": "c", "Name": "c", "ServiceID": "web", "TTL": 60.0})
    state.deferred = [
        Deferred(("ServiceID", "web"), LocalService({"Service": "web"}), "client", needs),
        Deferred(("CheckID", "c"), check, "client", needs),
    ]

    async def call(_method, path, token, _body, **_):
        if path == "catalog/deregister":
            tokens.append(token)
            if len(tokens) == 1:
                raise ApiError(403, "ACL not found")
        return True, ""

    async def authorize(_token, _access, resources):
        return set() if tokens and is_revoked else set(resources)

    def new_sync():
        members = Mock(call=call, authorize=authorize)
        sync = CatalogSync(state, members, ConsulNode("n", "10.0.0.1"), Tokens("", "agent", ""), 10)
        sync._read_catalog, sync._services = AsyncMock(), {"web": {}}
        return sync

    await (sync := new_sync())._reconcile()
    if restarts:
        await state.try_save()
        state = loaded(tmp_path)
        sync = new_sync()
    for _ in range(2):
        await sync._reconcile()
    assert tokens == ["client"] * (1 if is_revoked else 2)
    assert [*state.services, *state.checks] == (["web", "c"] if is_revoked else [])
    await state.try_save()
    assert not loaded(tmp_path).deferred


@pytest.mark.parametrize(("node_id", "is_admitted"), [("id", True), ("", False)])
@on_loop
async def test_only_a_first_start_waits_for_members_that_are_down(tmp_path, node_id, is_admitted):
    state = loaded(tmp_path)
    state.node_id = node_id
    members = Mock(are_down=False)
    sync = CatalogSync(state, members, ConsulNode("n", "10.0.0.1"), Tokens("", "", ""), 10)
    with running(sync.require_admission()) as tasks:
        assert not (await asyncio.wait(tasks, timeout=1))[0]
        members.are_down = True
        assert bool((await asyncio.wait(tasks, timeout=1))[0]) == is_admitted
