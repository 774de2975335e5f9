"""`snapshot restore-prefix` while the real `consul` CLI holds a lock."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.consul.hashicorp import Tool
from tests.support.in_process.api_data import Backup, api_member
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize("holders", [1, 2])
def test_consul_lock_keeps_running(tmp_path: Path, holders: int) -> None:
    """The CLI ends its child when it loses the lock or, with two holders, the semaphore."""
    with api_member() as member:
        consul = Tool("consul", tmp_path, CONSUL_HTTP_ADDR=member.consul_address)
        backup = Backup(member, tmp_path)
        consul("kv", "put", "-flags=7", "app/config", "saved")
        lock = ("lock", f"-n={holders}", "app/job")
        with consul.started(tmp_path / "first.log", *lock, "touch first; exec sleep 600"):
            until((tmp_path / "first").exists, "the first holder")
            backup.save()
        script = "touch second; until [ -e done ]; do sleep 0.1; done; touch finished"
        with consul.started(tmp_path / "second.log", *lock, script) as holder:
            until((tmp_path / "second").exists, "the second holder")
            consul("kv", "delete", "app/config")
            held = member.consul("GET", "kv/app/job/?recurse")
            backup.restore("--consul-path=app/", "--delete-extra", "--with-leased-keys")
            assert member.consul("GET", "kv/app/job/?recurse") == held
            (entry,) = json.loads(consul("kv", "export", "app/config"))
            assert (entry["flags"], consul("kv", "get", "app/config")) == (7, "saved\n")
            (tmp_path / "done").touch()
            assert holder.wait(60) == 0, (tmp_path / "second.log").read_text()
        assert (tmp_path / "finished").exists()
        consul(*lock, "true")
