"""`make-mirror` and `snapshot restore-prefix` with etcd, an older member, and random traffic."""

from __future__ import annotations

import random
import signal
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from kazoo.exceptions import KazooException
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from kvstore.client import Client
from tests.support import commits
from tests.support.in_process.api_data import ApiMember, Backup, api_member, mirroring
from tests.support.servers import make_cluster
from tests.support.time_limits import within_s
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(600)]

ACLS = (OPEN_ACL_UNSAFE, [*OPEN_ACL_UNSAFE, make_acl("ip", "127.0.0.1", read=True)])


def traffic(member: ApiMember, rng: random.Random, steps: int) -> None:
    """Writes through both APIs. Ephemeral nodes have names of their own."""

    def path() -> str:
        return "/t/" + "/".join(rng.choices("abc", k=rng.randint(1, 3)))

    zk = member.zk
    zk.ensure_path("/t")
    for _ in range(steps):
        data, key = rng.randbytes(1), f"kv/t/{rng.randrange(9)}"
        with suppress(KazooException):
            match rng.randrange(8):
                case 0 | 1:
                    zk.create(path(), data, makepath=True, sequence=rng.random() < 0.2)
                case 2:
                    zk.delete(path(), recursive=True)
                case 3:
                    zk.set_acls(path(), rng.choice(ACLS))
                case 4:
                    zk.create(f"{path()}-ephemeral", ephemeral=True, sequence=True)
                case 5:
                    member.consul("PUT", f"{key}?flags={rng.randrange(3)}", data)
                    member.consul("DELETE", f"kv/t/{rng.randrange(18)}")
                case _:
                    multi, name = zk.transaction(), path()
                    if zk.exists(name):
                        multi.set_data(name, data)
                        multi.delete(name)
                    multi.create(name)
                    multi.set_data(name, data)
                    multi.create(f"{name}/child")
                    if rng.random() < 0.7:
                        multi.delete(f"{name}/child")
                    multi.commit()


def contents(member: ApiMember) -> dict[str, object]:
    nodes = {path: data for path, data in member.tree("/t").items() if "ephemeral" not in path}
    entries = member.consul("GET", "kv/t/?recurse") or ()
    return {path: (data, member.zk.get_acls(path)[0]) for path, data in nodes.items()} | {
        each["Key"]: (each["Value"], each["Flags"]) for each in entries
    }


def versions(member: ApiMember) -> dict[str, tuple[int, ...]]:
    stats = {path: member.zk.exists(path) for path in member.tree("/t")}
    return {
        path: (stat.version, stat.aversion, (stat.cversion + stat.numChildren) // 2)
        for path, stat in stats.items()
    }


def assert_not_lower(member: ApiMember, minimum: dict[str, tuple[int, ...]]) -> None:
    for path, numbers in versions(member).items():
        assert all(map(int.__ge__, numbers, minimum.get(path, ()), strict=False)), path


def test_random_traffic_on_older_members(tmp_path: Path) -> None:
    old, rng = commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old"), random.Random(1)
    with api_member(sources=old) as source, api_member(sources=old) as target:
        backup = Backup(source, tmp_path)
        traffic(source, rng, 100)
        with mirroring(source, target, tmp_path / "log") as caught_up:
            for _ in range(5):
                saved = contents(source)
                backup.save()
                traffic(source, rng, 150)
                caught_up()
                assert contents(target) == contents(source)
                assert_not_lower(target, before := versions(source))

                backup.restore("--prefix=/", "--delete-extra")
                restored = contents(source)
                assert saved.items() <= restored.items()
                ephemeral = [path for path in before if "ephemeral" in path]
                for path in restored.keys() - saved.keys():
                    assert any(each.startswith(f"{path}/") for each in ephemeral)
                assert all(map(source.zk.exists, ephemeral))
                assert_not_lower(source, before)


def test_mirror_outlasts_a_stalled_destination(tmp_path: Path) -> None:
    rng = random.Random(3)
    with (
        api_member() as source,
        api_member() as target,
        mirroring(source, target, tmp_path / "log") as caught_up,
    ):
        traffic(source, rng, 100)
        assert target.server.process is not None
        target.server.process.send_signal(signal.SIGSTOP)
        try:
            traffic(source, rng, 100)
            time.sleep(within_s(0.8))  # longer than the mirror's --command-timeout
        finally:
            target.server.process.send_signal(signal.SIGCONT)
        caught_up()
        assert contents(target) == contents(source)


def test_mirror_through_etcd(tmp_path: Path) -> None:
    with (
        api_member() as source,
        make_cluster(tmp_path, argv=(require("etcd"),)) as cluster,
        Client(cluster.endpoints) as client,
        api_member() as target,
    ):
        middle: Any = SimpleNamespace(endpoints=cluster.endpoints, etcd=client)
        rng = random.Random(2)
        traffic(source, rng, 50)
        with (
            mirroring(source, middle, tmp_path / "first") as first_caught_up,
            mirroring(middle, target, tmp_path / "second") as second_caught_up,
        ):
            traffic(source, rng, 150)
            first_caught_up()
            second_caught_up()
        assert contents(target) == contents(source)
