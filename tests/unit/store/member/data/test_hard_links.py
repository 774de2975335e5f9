"""A copy of a stopped member's directory that is made of hard links stays a backup."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.unit.store.member.data.test_repair import restart
from tests.unit.store.member.nodes import crash, get, put, running


def contents(directory: Path) -> dict[Path, bytes]:
    """Omits the lock files, which have no data."""
    paths = (path for path in directory.rglob("*") if not path.name.endswith("lock"))
    return {path: path.read_bytes() for path in paths if path.is_file()}


@pytest.mark.parametrize("is_killed", [False, True])
@on_loop
async def test_a_member_changes_no_linked_file(tmp_path: Path, is_killed: bool) -> None:
    async with running(tmp_path, "a", unsafe_no_fsync=True) as nodes:
        await put(node := nodes.by_name["a"], b"before", bytes(300_000))
        await (crash(node) if is_killed else node.stop())
        backup = shutil.copytree(node.config.data_dir, tmp_path / "backup", copy_function=os.link)
        before = contents(backup)
        node = await restart(nodes, node)
        for _ in range(8):
            await put(node, b"after", bytes(300_000))
        await runtime_of(node).snapshots.make(alone=True)
        assert (await get(node, b"before")).kvs
        await node.stop()
        assert contents(backup) == before
