"""Tests for when a starting member has data to serve and reports readiness."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvstore.base.metrics import Metrics
from kvstore.server.startup import has_data
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.member import CommandKind, Member
from kvstore.store.statemachine import ApplyResult, MemberRecord, Principal
from tests.unit.server.in_process import Log, run
from tests.unit.server.single_member import NoNetwork


@pytest.mark.parametrize(
    ("members", "published", "revision", "expected"),
    [
        pytest.param((), (), 1, False, id="joining, no snapshot yet"),
        pytest.param((2,), (2,), 9, False, id="joining, state older than its addition"),
        pytest.param((1, 2), (2,), 9, False, id="joining, still replaying the log"),
        pytest.param((1, 2), (), 1, False, id="initial member that starts late"),
        pytest.param((1, 2), (), 9, False, id="restored, and has not joined the others"),
        pytest.param((1, 2), (1,), 1, True, id="caught up before"),
    ],
)
def test_has_data(
    members: tuple[int, ...], published: tuple[int, ...], revision: int, expected: bool
) -> None:
    by_id = {
        each: MemberRecord(each)._replace(client_urls=("http://a:1",) * (each in published))
        for each in members
    }
    node = SimpleNamespace(
        member_id=1,
        revision=revision,
        machine=SimpleNamespace(members=by_id),
        status=SimpleNamespace(repairing=False),
    )
    assert has_data(cast("Member", node)) is expected
    node.status.repairing = True
    assert has_data(cast("Member", node)) is False


def test_a_ready_member_is_listed_although_its_first_proposal_is_lost(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes: list[Member] = []

    class LossyNode(Member):
        lost = False

        async def write_async(
            self, kind: int, payload: bytes, principal: Principal | None = None
        ) -> ApplyResult:
            if kind == CommandKind.MEMBER_ATTRIBUTES and not self.lost:
                self.lost = True
                await asyncio.Event().wait()
            return await super().write_async(kind, payload, principal)

    def make(config: MemberConfig, metrics: Metrics) -> Member:
        nodes.append(LossyNode(config, metrics, network=NoNetwork()))
        return nodes[-1]

    listed: list[Any] = []

    async def visit(_log: Log) -> None:
        listed.extend(tuple(each.client_urls) for each in await nodes[-1].cluster.members(False))

    log = Log()
    caplog.set_level(logging.INFO, "kvstore")
    monkeypatch.setattr(logging.getLogger("kvstore"), "handlers", [log])
    for url in ("http://127.0.0.1:1", "http://127.0.0.1:2"):  # the URL changes at the restart
        flag = f"--advertise-client-urls={url}"
        assert run(log, tmp_path, flag, visit=visit, make_member=make) == 0
        assert listed.pop() == (url,)


def test_a_small_request_limit_does_not_keep_a_member_from_becoming_ready(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes: list[Member] = []

    def make(config: MemberConfig, metrics: Metrics) -> Member:
        nodes.append(Member(config, metrics, network=NoNetwork()))
        return nodes[-1]

    async def visit(_log: Log) -> None:
        assert nodes[0].maintenance.published

    log = Log()
    caplog.set_level(logging.INFO, "kvstore")
    monkeypatch.setattr(logging.getLogger("kvstore"), "handlers", [log])
    assert run(log, tmp_path, "--max-request-bytes=16", visit=visit, make_member=make) == 0
