"""Tests for reading the CPU quota."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.base.cpu_quota import has_cpu_quota


@pytest.mark.parametrize(
    ("cpu_max", "rationed"), [("max 100000\n", False), ("50000 100000\n", True), (None, False)]
)
def test_cpu_quota_is_detected(tmp_path: Path, cpu_max: str | None, rationed: bool) -> None:
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/system.slice/kvstore.service\n")
    directory = tmp_path / "sys/fs/cgroup/system.slice/kvstore.service"
    directory.mkdir(parents=True)
    if cpu_max is not None:
        (directory / "cpu.max").write_text(cpu_max)
    assert has_cpu_quota(tmp_path) is rationed


def test_no_cpu_quota_without_cgroups(tmp_path: Path) -> None:
    assert not has_cpu_quota(tmp_path)
