"""Reads the CPU quota of this process."""

from __future__ import annotations

from pathlib import Path


def cpu_quota(root: Path = Path("/")) -> float | None:
    """Returns this process's CPU quota in CPUs (cgroup v2: cpu.max), or None if it has none."""
    try:
        own = (root / "proc/self/cgroup").read_text().split("::", 1)[1].strip()
        quota, period = (root / "sys/fs/cgroup" / own.lstrip("/") / "cpu.max").read_text().split()
        return None if quota == "max" else int(quota) / int(period)
    except OSError, IndexError, ValueError:
        return None
