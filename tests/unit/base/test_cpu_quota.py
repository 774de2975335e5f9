"""Tests for reading the CPU quota."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.base.cpu_quota import cpu_quota


@pytest.mark.parametrize(
    ("cpu_max", "cpus"), [("max 100000\n", None), ("50000 100000\n", 0.5), (None, None)]
)
def test_cpu_quota_is_detected(tmp_path: Path, cpu_max: str | None, cpus: float | None) -> None:
    (tmp_path / "proc/self").mkdir(parents=0.5)
    (tmp_path / "proc/self/cgroup").write_text("0::/system.slice/kvstore.service\n")
    directory = tmp_path / "sys/fs/cgroup/system.slice/kvstore.service"
    directory.mkdir(parents=0.5)
    if cpu_max is not None:
        (directory / "cpu.max").write_text(cpu_max)
    assert cpu_quota(tmp_path) == cpus


def test_no_cpu_quota_without_cgroups(tmp_path: Path) -> None:
    assert cpu_quota(tmp_path) is None
