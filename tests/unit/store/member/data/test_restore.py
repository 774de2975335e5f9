"""Tests that a restored cluster's IDs are the same on all its hosts and differ from those of other
clusters."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.restore import RestoreError, restore
from kvstore.store.member.member import Member
from kvstore.store.storage.wal.log import WalIdentity
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import Nodes, get, put, running

CLUSTER = {"a": ("http://a:2380",), "b": ("http://b:2380",)}


@pytest.fixture(autouse=True)
def _small_wal_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allocating a segment of the default size takes longer than the rest of a restore."""
    config = partial(MemberConfig, wal_segment_bytes=1024**2)
    monkeypatch.setattr("kvstore.store.member.data.restore.MemberConfig", config)


async def snapshot_of(nodes: Nodes, directory: Path, name: str) -> Path:
    """Returns a backup of one member's current state, without a SHA-256 hash."""
    node = nodes.by_name["a"]
    runtime_of(node).core.applier.flush()
    made = runtime_of(node).opened.files.write_snapshot(node.cluster.id)
    return made.path.rename(directory / name)


def restored(backup: Path, directory: Path, name: str = "a", **changes: Any) -> WalIdentity:
    settings = {"initial_cluster": CLUSTER, "token": "etcd-cluster", **changes}
    made = restore(
        backup,
        name=name,
        data_dir=directory,
        wal_dir=None,
        advertise_peer_urls=settings["initial_cluster"][name],
        check_hash=False,
        **settings,
    )
    return WalIdentity(made.cluster_id, made.member_id)


@on_loop
async def test_ids_depend_on_all_restore_inputs(tmp_path: Path) -> None:
    async with running(tmp_path / "old", "a", "b") as nodes:
        await put(nodes.by_name["a"], b"k", b"good")
        old = {node.cluster.id for node in nodes.by_name.values()}
        old_members = {node.member_id for node in nodes.by_name.values()}
        backup = await snapshot_of(nodes, tmp_path, "backup")
        await put(nodes.by_name["a"], b"k", b"bad")
        later = await snapshot_of(nodes, tmp_path, "later")
    first = restored(backup, tmp_path / "a1")
    assert restored(backup, tmp_path / "a2") == first
    second = restored(backup, tmp_path / "b1", "b", initial_cluster=dict(reversed(CLUSTER.items())))
    assert second.cluster_id == first.cluster_id
    different = [
        first,
        restored(later, tmp_path / "later-data"),
        restored(backup, tmp_path / "token", token="second"),
        restored(backup, tmp_path / "bumped", bump_revision=1000),
        restored(backup, tmp_path / "users", users=False),
        restored(
            backup, tmp_path / "named", initial_cluster={"a": CLUSTER["a"], "other": CLUSTER["b"]}
        ),
    ]
    assert len({each.cluster_id for each in different} | old) == len(different) + 1
    members = {each.member_id for each in different}
    assert len(members | {second.member_id} | old_members) == len(different) + 3


@pytest.mark.parametrize("by_an_old_version", [False, True])
@on_loop
async def test_restored_member_restarts_with_its_normal_flags(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    by_an_old_version: bool,
) -> None:
    """Older versions derived IDs from only the addresses and the token, and such data may still
    exist."""
    if by_an_old_version:
        monkeypatch.setattr("kvstore.store.member.data.restore._state_digest", lambda *_: "")
    async with running(tmp_path / "old", "a", "b") as nodes:
        await put(nodes.by_name["a"], b"k", b"good")
        backup = await snapshot_of(nodes, tmp_path, "backup")
    made = {name: restored(backup, tmp_path / "new" / name, name) for name in CLUSTER}
    for _ in range(2):
        async with running(tmp_path / "new", "a", "b") as nodes:
            node = nodes.by_name["a"]
            assert (node.cluster.id, node.member_id) == made["a"]
            assert (await get(node, b"k")).kvs[0].value == b"good"
    assert "--initial-cluster" not in caplog.text


@on_loop
async def test_empty_members_do_not_bootstrap_alongside_a_restored_member(tmp_path: Path) -> None:
    """The restored member's IDs differ from those derived from its flags, but the other two must
    not treat it as part of another cluster."""
    cluster = {name: (f"http://{name}:2380",) for name in "abc"}
    async with running(tmp_path / "old", "a", "b") as nodes:
        await put(nodes.by_name["a"], b"k", b"good")
        backup = await snapshot_of(nodes, tmp_path, "backup")
    nodes = Nodes(tmp_path / "new")
    restored(backup, tmp_path / "new" / "a", initial_cluster=cluster)
    await nodes.start("a", cluster)
    empty = [Member(nodes.config(name, cluster), network=nodes.network) for name in "bc"]
    starts = [asyncio.create_task(node.start()) for node in empty]
    try:
        await until_async(lambda: all("restored from a backup" in n.waits_for for n in empty))
        assert not (await asyncio.wait(starts, timeout=1))[0]
        assert all("member replace" in node.waits_for for node in empty)
    finally:
        for start in starts:
            start.cancel()
        await asyncio.wait(starts)
        await nodes.stop_all()


def test_duplicate_peer_urls_are_rejected_before_any_file_is_created(tmp_path: Path) -> None:
    cluster = {"a": CLUSTER["a"], "b": CLUSTER["a"]}
    with pytest.raises(RestoreError, match="the same peer URLs"):
        restored(tmp_path / "none", tmp_path / "a", initial_cluster=cluster)
    assert not (tmp_path / "a").exists()
