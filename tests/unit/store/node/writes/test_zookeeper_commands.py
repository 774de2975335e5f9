"""ZooKeeper's commands on a running member."""

from __future__ import annotations

from pathlib import Path

from kvstore.store.statemachine import CommandKind, znodes
from kvstore.store.statemachine.features import ZOOKEEPER, ZOOKEEPER_DISABLED
from kvstore.store.statemachine.znodes import Code, Create
from tests.support.event_loops import on_loop
from tests.unit.store.node.nodes import running
from tests.unit.store.statemachine.znode_kit import PREFIX


@on_loop
async def test_command_is_not_proposed_before_its_feature_is_enabled(tmp_path: Path) -> None:
    payload = znodes.write_payload(PREFIX, 0, 0, (), [Create("/a")])
    async with running(tmp_path, "a") as nodes:
        node, results = nodes.by_name["a"], []
        node.write(CommandKind.ZNODES, payload, lambda _, error: results.append(error))
        assert results == [ZOOKEEPER_DISABLED]
        await node.maintenance.features.demand(ZOOKEEPER)
        result = await node.write_async(CommandKind.ZNODES, payload)
        assert znodes.read_outcome(result.body).code == Code.OK
