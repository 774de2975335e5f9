"""ZooKeeper's commands on a running member."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.statemachine import CommandKind
from kvstore.store.statemachine.features import ZOOKEEPER, ZOOKEEPER_DISABLED
from kvstore.store.statemachine.znodes.acls import ACL_ENTRIES_MAX
from kvstore.store.statemachine.znodes.paths import Keys
from kvstore.store.statemachine.znodes.payloads import read_outcome, write_payload, writes_payload
from kvstore.store.statemachine.znodes.records import NodeRecord, node_value
from kvstore.store.statemachine.znodes.types import Acl, Check, Code, Create
from tests.support.event_loops import on_loop
from tests.unit.store.member.nodes import running
from tests.unit.store.statemachine.znode_kit import PREFIX


@on_loop
async def test_command_is_not_proposed_before_its_feature_is_enabled(tmp_path: Path) -> None:
    payload = write_payload(PREFIX, 0, 0, (), [Create("/a")])
    async with running(tmp_path, "a") as nodes:
        node, results = nodes.by_name["a"], []
        node.write(CommandKind.ZNODES, payload, lambda _, error: results.append(error))
        assert results == [ZOOKEEPER_DISABLED]
        await node.maintenance.features.demand(ZOOKEEPER)
        result = await node.write_async(CommandKind.ZNODES, payload)
        assert read_outcome(result.body).code == Code.OK


@pytest.mark.parametrize("has_put", [False, True])
@pytest.mark.patches
@on_loop
async def test_cached_nodes_are_cheap_only_until_a_put(tmp_path: Path, has_put: bool) -> None:
    """The put's ACL may be too long to cache, so that each later check would decode it again."""
    acl = tuple(Acl(31, "world", "anyone") for _ in range(ACL_ENTRIES_MAX))
    value = node_value(NodeRecord(b"", acl, 0, 0), 0)
    put = PutRequest(key=Keys(PREFIX).node("/a"), value=value).SerializeToString()
    create = write_payload(PREFIX, 0, 0, (), [Create("/a")])
    checks = writes_payload(PREFIX, 0, 0, (), [[Check("/a", -1)]] * 10)
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await node.maintenance.features.demand(ZOOKEEPER)
        await node.write_async(CommandKind.ZNODES, create)
        with patch.object(node.machine, "begin", wraps=node.machine.begin) as begin:
            await asyncio.gather(
                node.write_async(CommandKind.ZNODES, checks),  # The first proposal goes alone.
                node.write_async(
                    *((CommandKind.PUT, put) if has_put else (CommandKind.ZNODES, checks))
                ),
                node.write_async(CommandKind.ZNODES, checks),
            )
        assert len(begin.call_args.args[0]) > 1
        assert begin.call_args.kwargs.get("hold", False) is not has_put
